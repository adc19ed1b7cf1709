"""A session engine for Django that keeps users logged in during an outage of the store.

    SESSION_ENGINE = "kvorum.integrations.django_sessions"

Django's engine `cache` treats a session that it cannot read as one that has ended, and the
middleware then deletes the cookie. This engine distinguishes the two cases. Both engines store the
same keys and values, so an application can switch between them without losing sessions.

Django's engine reads a session before it saves it, and a logout between these two calls is undone.
This engine saves a session with one write, which the store refuses if the session has ended.
_session_merge.py decides what is stored if another request has changed the session.

Django deletes a cookie whose key names no session. That would undo a login which has just replaced
the key, so this engine leaves such a cookie alone, until a request stores something. Programs keep
carts under `session_key`, so it is None for such a cookie, also before the session is loaded.

The records of _successors.py have these keys in the cache:

    django.contrib.sessions.successor.N.KEY     what has replaced KEY; N counts from 0
"""

from contextlib import nullcontext
from typing import Any, Final, NamedTuple

from kvorum.errors import KvorumError
from kvorum.integrations import missing
from kvorum.integrations._loaded_session import LoadedSession
from kvorum.integrations._outage import Outage
from kvorum.integrations._session_merge import Data, LoginFields
from kvorum.integrations._successors import VISITOR, Successors
from kvorum.integrations.django import KvorumCache
from kvorum.integrations.django.cache import in_thread

try:
    from django.conf import settings
    from django.contrib.sessions.backends import cache
    from django.contrib.sessions.backends.base import VALID_KEY_CHARS, UpdateError
    from django.core.exceptions import ImproperlyConfigured
    from django.utils.crypto import get_random_string
except ImportError as error:
    raise missing("django", error) from error

_OUTAGE: Final = Outage("sessions")
_USUAL_USER_FIELDS: Final = ("user", "user_id", "userId", "username")


class _Move(NamedTuple):
    """What `cycle_key` has found under the old key."""

    old: str
    loaded: LoadedSession
    taken: Data | None
    """The last fields. None if the session had ended."""
    number: int
    """That of the record which names the new key."""


class _LeaveCookie:
    """The result of `is_empty` with which the middleware neither deletes nor sets the cookie.

    The middleware deletes the cookie if the result is true. Otherwise it tests the result again,
    and with SESSION_SAVE_EVERY_REQUEST sets the cookie if it is false. No bool avoids both, and an
    engine has no access to the response.
    """

    def __init__(self) -> None:
        self._answers = iter([False])

    def __bool__(self) -> bool:
        return next(self._answers, True)


class SessionStore(cache.SessionStore):  # type: ignore[misc]  # Django has no types
    """A session in the cache `SESSION_CACHE_ALIAS`.

    While the store is unavailable, using the session raises an error of
    `kvorum.integrations.STORE_IS_AWAY`. If the cache has the option `ignore_errors`, the session
    appears empty instead, and its changes are dropped. A login or a logout always raises the error,
    because it must not appear to have succeeded. In all cases, the browser keeps its cookie.
    """

    _cache: Any
    _session_key: str | None

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        self._unread_key: str | None = None
        """The key of the session if an error was ignored when it was loaded."""
        self._is_login = False
        self._loaded: LoadedSession | None = None
        self._ended_key: str | None = None
        """The key of the cookie, if it named no session or if this request has ended it."""
        self._is_outdated = False
        """The cookie is not this request's to delete, because the browser may have a newer one."""
        self._move: _Move | None = None
        # The settings for tests often have another backend.
        self._is_ours = isinstance(self._cache, KvorumCache)
        # The `load` of a subclass may find a session elsewhere, and move it. It must run only once.
        self._is_unchecked = self._is_ours and type(self).load is SessionStore.load
        """The session was never loaded. `accessed` cannot tell, as django-structlog resets it."""
        self._ignores_errors = self._is_ours and self._cache.ignores_errors
        if self._ignores_errors:
            self._cache = self._cache.strict

    @property
    def session_key(self) -> str | None:
        if self._is_unchecked and self._session_key and not self.accessed:
            self._is_unchecked = False  # A filter of the log may ask meanwhile.
            try:
                self.load()  # The first use of the data loads it again, as if nobody had asked.
            except BaseException:
                self._is_unchecked = True
                raise
            self._unread_key = None  # After an ignored error, that second load may succeed.
        return self._session_key

    @property
    def modified(self) -> bool:
        # The middleware would set the cookie again, without knowing the expiry of the session.
        return self._modified and not self._is_unread()

    @modified.setter
    def modified(self, modified: bool) -> None:
        self._modified = modified

    def is_empty(self) -> Any:
        if not self.accessed and settings.SESSION_SAVE_EVERY_REQUEST and self._session_key:
            self._get_session()  # The middleware is about to load it, and it may have ended.
        is_empty = super().is_empty()
        return _LeaveCookie() if is_empty and self._is_outdated else is_empty

    def load(self) -> Any:
        if not self._ignores_errors:
            return self._read()
        with _OUTAGE:
            return self._read()
        self._unread_key, self._is_unchecked = self._session_key, False
        return {}

    def save(self, must_create: bool = False) -> None:
        data = self._get_session(no_load=must_create)
        if self._is_unread():
            return  # The store may be available again, and has the real data.
        if self._is_ours:
            self._check_user(data)
        may_drop = self._ignores_errors and not (must_create or self._is_login)
        with _OUTAGE if may_drop else nullcontext():
            if must_create or self._session_key is None or not self._is_ours:
                super().save(must_create)
            elif not self._save_existing(data):
                raise UpdateError
        # The middleware needs a key for the cookie, also if a new session was not stored.
        self._session_key = self._session_key or self._get_new_session_key()

    def create(self) -> None:
        previous = self._session_key
        try:
            super().create()
        except KvorumError:
            # The application may handle the error, and the cookie must then keep its key.
            self._session_key = previous
            raise

    def cycle_key(self) -> None:
        self._get_session()
        loaded = self._loaded
        if loaded is None or (old := self._session_key) is None or not self._has_key_of(loaded):
            super().cycle_key()
        else:
            self._replace_key(old, loaded)
        self._is_login = True  # Django adds the user afterwards, and the middleware saves it.

    def delete(self, session_key: str | None = None) -> None:
        if session_key is not None or not (self.accessed and self._is_ours):
            # A program that ends the other sessions of a user may name a replaced key.
            super().delete(self._session_key if session_key is None else session_key)
        elif (key := self._session_key or self._ended_key) is not None:  # a logout, as in `flush`
            if self._loaded is not None and self._session_key and self._has_key_of(self._loaded):
                has_ended = self._loaded.end(self._successors, key)
            else:
                is_deleted = self._cache.delete(self.cache_key_prefix + key)
                has_ended = is_deleted or self._successors.end(key)
            self._is_outdated = not has_ended
            self._ended_key, self._loaded, self._move = key, None, None

    adelete = in_thread("delete")
    acycle_key = in_thread("cycle_key")
    aload = in_thread("load")
    asave = in_thread("save")
    acreate = in_thread("create")

    def _check_user(self, data: Data) -> None:
        """Refuse what looks like a login of the site's own, because nothing would protect it."""
        self._logins.check_user(data)
        if self._cache._knows_the_user or self._logins.has_user(data):  # noqa: SLF001 - only for this engine
            return
        for name in _USUAL_USER_FIELDS:
            if data.get(name):
                raise ImproperlyConfigured(
                    f"these sessions need the field that holds the user: if {name!r} logs a user"
                    f' in, add "user_field": "{name}" to the OPTIONS of the sessions\' cache. If'
                    ' only django.contrib.auth does, add "user_field": False'
                )

    def _get_new_session_key(self) -> str:
        """Return a random key without checking that it is free. `create` retries if it is not."""
        key: str = get_random_string(32, VALID_KEY_CHARS)
        return key

    @property
    def _logins(self) -> LoginFields:
        logins: LoginFields = self._cache._logins  # noqa: SLF001 - only for this engine
        return logins

    @property
    def _successors(self) -> Successors:
        make_key = self._cache.make_and_validate_key
        return Successors(
            self._cache._store,  # noqa: SLF001 - only for this engine
            lambda number, key: make_key(f"django.contrib.sessions.successor.{number}.{key}"),
            lambda key: make_key(self.cache_key_prefix + key),
        )

    def _has_key_of(self, loaded: LoadedSession) -> bool:
        return bool(loaded.key == self._cache.make_key(self.cache_key))

    def _replace_key(self, old: str, loaded: LoadedSession) -> None:
        """Replace the key. The next save merges the changes that other requests made before."""
        self.create()
        new, successors = str(self._session_key), self._successors
        had_user = self._logins.has_user(loaded.seen)
        number = len(successors.add(old if had_user else VISITOR + old, new))
        taken = loaded.take()
        if taken is None and had_user:
            if successors.keep_the_user([one for one in successors.of(old) if one != new]):
                taken = loaded.seen  # Another `cycle_key` has come first.
            else:
                super().delete(new)  # The new key must not undo a logout.
        self._move = _Move(old, loaded, taken, number)

    def _save_moved(self, move: _Move, data: Data) -> bool:
        seen, taken = move.loaded.seen, move.taken
        if self._logins.has_user(seen):
            if self._logins.logs_in(seen, data):
                self._successors.withdraw(move.old, move.number)
        elif taken is None:  # Another `cycle_key` may have come first.
            records = self._successors.of(VISITOR + move.old)
            others = self._successors.sessions([key for key in records if key != self._session_key])
            if move.loaded.continues_as_visitor(others) and not move.loaded.would_undo(
                data, others
            ):
                taken = seen
        fields = move.loaded.for_new_key(data, taken)
        return fields is not None and self._cache.replace(
            self.cache_key, fields, self.get_expiry_age()
        )

    def _save_existing(self, data: Data) -> bool:
        """Return False if the session has ended. Otherwise, the cookie may repeat its key."""
        ttl, loaded = self.get_expiry_age(), self._loaded
        if loaded is not None and self._has_key_of(loaded):
            is_saved = loaded.save(data, ttl)
        elif self._move is not None:
            is_saved = self._save_moved(self._move, data)
        else:
            is_saved = self._cache.replace(self.cache_key, data, ttl)
        if is_saved or loaded is None:
            return bool(is_saved)
        if self._logins.logs_in(loaded.seen, data):
            self._loaded = self._move = None
            self.create()  # A key that has ended is never used again.
            return True
        if self._logins.logs_out(loaded.seen, data) and self._session_key is not None:
            self._successors.end(self._session_key)
        # If only a login field has changed, the changes are dropped, but the request succeeds.
        return self._has_key_of(loaded) and bool(self.exists(self._session_key))

    def _read(self) -> Any:
        if self._is_ours:
            data, self._loaded = self._cache._load_session(self.cache_key)  # noqa: SLF001 - only for this engine
            self._is_unchecked = False
        else:
            try:
                data = self._cache.get(self.cache_key)
            except KvorumError:
                raise
            except Exception:  # noqa: BLE001 - like Django: a backend can raise any error for a key
                data = None
        if data is None:
            self._is_outdated = self._is_ours
            self._ended_key, self._session_key = self._session_key, None
            return {}
        return data

    def _is_unread(self) -> bool:
        return self._unread_key is not None and self._unread_key == self._session_key
