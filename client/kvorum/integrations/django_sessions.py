"""A session engine for Django that keeps users logged in during an outage of the store.

    SESSION_ENGINE = "kvorum.integrations.django_sessions"

Django's engine `cache` treats a session that it cannot read as one that has ended, and the
middleware then deletes the cookie. This engine distinguishes the two cases. Both engines store the
same keys and values, so an application can switch between them without losing sessions.

Django's engine reads a session before it saves it, and a logout between these two calls is undone.
This engine saves a session with one write, which the store refuses if the session has ended.
loaded_session.py decides what is stored if another request has changed the session.

For a minute after `cycle_key` has replaced the key of a user's session, the cache names the new
keys. They tell a concurrent `cycle_key` from a logout, and a logout with the old key ends them.

    django.contrib.sessions.successor.N.KEY     a key that has replaced KEY; N counts from 0
"""

from collections.abc import Iterator
from contextlib import nullcontext
from itertools import count, takewhile
from typing import Any, Final

from kvorum.errors import KvorumError
from kvorum.integrations import missing
from kvorum.integrations.django import KvorumCache
from kvorum.integrations.django.cache import in_thread
from kvorum.integrations.loaded_session import LoadedSession
from kvorum.integrations.outage import Outage
from kvorum.patterns.sessions import RETIRED_SECONDS

try:
    from django.contrib.sessions.backends import cache
    from django.contrib.sessions.backends.base import VALID_KEY_CHARS, UpdateError
    from django.utils.crypto import get_random_string
except ImportError as error:
    raise missing("django", error) from error

_OUTAGE: Final = Outage("sessions")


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
        """The key of the cookie if it named no session when it was loaded."""
        # The settings for tests often have another backend.
        self._ignores_errors = isinstance(self._cache, KvorumCache) and self._cache.ignores_errors
        if self._ignores_errors:
            self._cache = self._cache.strict

    @property
    def modified(self) -> bool:
        # The middleware would set the cookie again, without knowing the expiry of the session.
        return self._modified and not self._is_unread()

    @modified.setter
    def modified(self, modified: bool) -> None:
        self._modified = modified

    def load(self) -> Any:
        if not self._ignores_errors:
            return self._read()
        with _OUTAGE:
            return self._read()
        self._unread_key = self._session_key
        return {}

    def save(self, must_create: bool = False) -> None:
        data = self._get_session(no_load=must_create)
        if self._is_unread():
            return  # The store may be available again, and has the real data.
        may_drop = self._ignores_errors and not (must_create or self._is_login)
        with _OUTAGE if may_drop else nullcontext():
            if must_create or self._session_key is None or not isinstance(self._cache, KvorumCache):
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
        from django.contrib.auth import SESSION_KEY  # noqa: PLC0415 - imports most of Django

        if SESSION_KEY in self and (old := self._session_key) is not None:
            self.create()
            if not self._retire(old):
                self.delete()  # The new key must not undo a logout. Saving raises `UpdateError`.
        else:
            super().cycle_key()
        self._is_login = True  # Django adds the user afterwards, and the middleware saves it.

    def delete(self, session_key: str | None = None) -> None:
        if session_key is None and self.accessed:  # a logout, such as `flush`
            self._end(self._session_key or self._ended_key)
        else:
            # A program that ends the other sessions of a user may name a replaced key.
            super().delete(session_key)

    adelete = in_thread("delete")
    acycle_key = in_thread("cycle_key")
    aload = in_thread("load")
    asave = in_thread("save")
    acreate = in_thread("create")

    def _get_new_session_key(self) -> str:
        """Return a random key without checking that it is free. `create` retries if it is not."""
        key: str = get_random_string(32, VALID_KEY_CHARS)
        return key

    def _end(self, key: str | None) -> None:
        """Delete the key, or those that have replaced it."""
        if key is not None and not self._cache.delete(self.cache_key_prefix + key):
            for successor in self._successors(key):
                self._end(successor)

    def _retire(self, old: str) -> bool:
        """Delete the key that the current one replaces. Return False if the session had ended."""
        for name in _names_of_successors(old):
            if self._cache.add(name, self._session_key, RETIRED_SECONDS):
                break
        others = (key for key in self._successors(old) if key != self._session_key)
        return self._cache.delete(self.cache_key_prefix + old) or any(map(self.exists, others))

    def _successors(self, key: str) -> Iterator[str]:
        return takewhile(bool, map(self._cache.get, _names_of_successors(key)))

    def _save_existing(self, data: Any) -> bool:
        """Return False if the session has ended."""
        key, ttl = self.cache_key, self.get_expiry_age()
        if self._loaded is not None and self._loaded.key == self._cache.make_key(key):
            return self._loaded.save(data, ttl)
        return bool(self._cache.replace(key, data, ttl))

    def _read(self) -> Any:
        if isinstance(self._cache, KvorumCache):
            data, self._loaded = self._cache._load_session(self.cache_key)  # noqa: SLF001 - only for this engine
        else:
            try:
                data = self._cache.get(self.cache_key)
            except KvorumError:
                raise
            except Exception:  # noqa: BLE001 - like Django: a backend can raise any error for a key
                data = None
        if data is None:
            self._ended_key, self._session_key = self._session_key, None
            return {}
        return data

    def _is_unread(self) -> bool:
        return self._unread_key is not None and self._unread_key == self._session_key


def _names_of_successors(key: str) -> Iterator[str]:
    return (f"django.contrib.sessions.successor.{number}.{key}" for number in count())
