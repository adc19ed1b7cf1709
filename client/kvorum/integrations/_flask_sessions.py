"""Recognizes the calls of Flask-Session in a cache of cachelib.

Flask-Session gets the session of the cookie when a request begins, and sets it when the request
ends. `regenerate` deletes it in between, and the request then sets it with another key.

    replaced:KEY        the session KEY as `regenerate` has found it; expires after a minute
    successor:N:KEY     the records of _successors.py

Without the first record, a second `regenerate` could not tell a double click from a logout.

Flask-Session sets or deletes the cookie whatever the cache answers. If the response must leave the
cookie alone, a receiver of Flask's signal `request_finished` removes that header.
"""

import re
import secrets
import sys
from collections.abc import Mapping
from contextlib import suppress
from math import ceil
from typing import Any, Final

from kvorum.errors import InvalidArgument, QuotaExceeded
from kvorum.integrations._cache_store import CacheStore
from kvorum.integrations._loaded_session import LoadedSession
from kvorum.integrations._session_merge import Data, LoginFields
from kvorum.integrations._successors import ENDED, VISITOR, Successors
from kvorum.patterns.sessions import RETIRED_SECONDS

_DEFAULT_PREFIX: Final = "session:"
_DEFAULT_ID_BYTES: Final = 32
"""The defaults of SESSION_KEY_PREFIX and SESSION_ID_LENGTH."""


def _flask() -> Any:
    """The module, if Flask-Session is in use and there is a current application."""
    if "flask_session" in sys.modules and (flask := sys.modules["flask"]).has_app_context():
        return flask
    return None


def is_session(key: str) -> bool:
    """Whether the key has the prefix of Flask-Session: its default, or that of the current app."""
    prefix = _DEFAULT_PREFIX
    if flask := _flask():
        prefix = getattr(flask.current_app.session_interface, "key_prefix", prefix)
    return key.startswith((_DEFAULT_PREFIX, prefix))


def session_cache() -> object:
    """The cache that has the sessions of the current application, or None."""
    flask = _flask()
    return flask and getattr(flask.current_app.session_interface, "cache", None)


def check_user_is_known(cache: object) -> None:
    """For a cache without `user_field`: refuse sessions unless Flask-Login has the user."""
    if session_cache() is cache and not hasattr(_flask().current_app, "login_manager"):
        raise InvalidArgument(
            "the sessions of Flask need the field that holds the user, or a slow request could "
            'pass a right to the next user: write KvorumCache(..., user_field="user_id") with the '
            "name of your field. If nobody logs in, pass user_field=False. Flask-Login needs no "
            "option"
        )


def session_keys(config: Mapping[str, Any]) -> re.Pattern[bytes]:
    """Return an expression that finds the keys of sessions, also behind a `key_prefix`.

    It knows the default settings, the given ones, and those of the current application.
    """
    forms = []
    for one in {}, config, flask.current_app.config if (flask := _flask()) else {}:
        prefix = re.escape(one.get("SESSION_KEY_PREFIX", _DEFAULT_PREFIX))
        characters = ceil(one.get("SESSION_ID_LENGTH", _DEFAULT_ID_BYTES) * 4 / 3)  # Base64
        forms.append(rf"{prefix}[\w-]{{{characters}}}")
    return re.compile(rf"(?:^|:)(?:{'|'.join(forms)})\Z".encode())


class CookieSession:
    """The session that the cookie of the request names. `loaded` is None if it had ended."""

    def __init__(
        self,
        store: CacheStore,
        key: str,
        loaded: LoadedSession | None,
        logins: LoginFields,
        serializer: Any,
    ) -> None:
        self.store: Final = store
        self.leaves_cookie = False
        self.key: Final = key
        self._loaded, self._logins, self._serializer = loaded, logins, serializer
        self._successors = Successors(store, lambda number, old: f"successor:{number}:{old}")
        self._is_deleted = False
        """This request has deleted the key."""
        self._taken: Data | None = None
        """The last fields of the session. None if it had ended before."""
        self._is_second = False
        """The `regenerate` of another request has deleted the key first."""

    def has_key(self, key: str) -> bool:
        """Whether this is the key of the cookie, or the one that the request will save."""
        return key == self.key or key == _key_of(_flask().session.sid)

    def save(self, key: str, fields: Data, ttl: float | None) -> bool:
        """Store the session at the end of the request. Return False if nothing was stored."""
        loaded = self._loaded
        if loaded is None:
            is_saved = self._put(key, fields, ttl)
        elif key != self.key and self._is_deleted:
            is_saved = self._save_successor(loaded, key, fields, ttl)
        elif key != self.key or (
            self._is_deleted and not self._logins.keeps_a_field(loaded.seen, fields)
        ):  # The application has chosen another ID, or begins anew after deleting its session.
            is_saved = self._put(key, fields, ttl)
        else:
            is_saved = loaded.save(fields, ttl) or self._save_late(loaded, fields, ttl)
        if is_saved:
            self.leaves_cookie = False  # A `delete` may have come first in the same view.
        else:
            self._leave_cookie()
        return is_saved

    def delete(self, key: str) -> bool:
        """Delete the session for `regenerate`, or for a logout if the session is empty."""
        loaded, is_logout = self._loaded, not _flask().session
        if loaded is None or key != self.key:
            self._is_deleted = True
            if is_logout and not self._successors.end(self.key) and loaded is None:
                self._leave_cookie()
            return any(self.store.delete([key]).values())
        if is_logout and loaded.seen.keys() - {"_permanent"} == {"_flashes"}:
            # Showing flash messages is no logout. Any other field could be a login.
            app = _flask().current_app
            as_new = {"_permanent": True} if app.config.get("SESSION_PERMANENT", True) else {}
            loaded.save(as_new, app.permanent_session_lifetime.total_seconds())
            self._leave_cookie()
            return False
        if is_logout:
            self._is_deleted = True
            has_ended = loaded.end(self._successors, key)
            if not has_ended:
                self._leave_cookie()
            return has_ended
        seen, own, logins = loaded.seen, _flask().session, self._logins
        if not logins.has_user(seen) and (
            logins.has_user(own) or not logins.keeps_a_field(seen, own)
        ):
            return self.take()  # The session of the visitor does not continue.
        # The record precedes the deletion, so a second `regenerate` always finds one of the two.
        record = f"replaced:{key}"
        if (value := self.store.get_one(key, is_session=True)) is not None:
            with suppress(QuotaExceeded):  # A full store must not prevent the deletion.
                self.store.set({record: value}, RETIRED_SECONDS)
        if self.take():
            return True
        if (value := value or self.store.get_one(record, is_session=True)) is not None:
            self._taken, self._is_second = self._serializer.loads(value), True
        return False

    def take(self) -> bool:
        """Delete the key of the cookie, so that only this request can continue its session."""
        taken = None if self._loaded is None else self._loaded.take()
        self._is_deleted = True
        if taken is not None:
            self._taken = taken
        return taken is not None

    def _save_successor(
        self, loaded: LoadedSession, key: str, fields: Data, ttl: float | None
    ) -> bool:
        seen, logins, taken = loaded.seen, self._logins, self._taken
        is_visitor = not logins.has_user(seen)
        if is_visitor and self._is_second:
            others = self._successors.sessions(list(self._successors.of(VISITOR + self.key)))
            if ENDED in self._successors.of(self.key) or loaded.would_undo(fields, others):
                taken = None  # The session has ended or changed since the first request.
        moved = loaded.for_new_key(fields, taken)
        if moved is None or not self._put(key, moved, ttl):
            return False
        if logins.logs_in(seen, fields) or logins.logs_out(seen, fields):
            self._successors.end(self.key)
            is_valid = True
        elif logins.has_user(moved):
            earlier = self._successors.add(self.key, key)
            is_valid = not earlier or self._successors.keep_the_user(earlier)
        elif is_visitor:
            self._successors.add(VISITOR + self.key, key)
            is_valid = True
        else:
            is_valid = not self._is_second
        if not is_valid:
            self.store.delete([key])
        return is_valid

    def _save_late(self, loaded: LoadedSession, fields: Data, ttl: float | None) -> bool:
        """Apply a login or a logout whose key has ended. A login gets a new ID."""
        if not self._logins.logs_in(loaded.seen, fields):
            if self._logins.logs_out(loaded.seen, fields):
                self._successors.end(self.key)
            return False
        flask = _flask()
        length = flask.current_app.config.get("SESSION_ID_LENGTH", _DEFAULT_ID_BYTES)
        flask.session.sid = secrets.token_urlsafe(length)
        return self._put(_key_of(flask.session.sid), fields, ttl)

    def _put(self, key: str, fields: Data, ttl: float | None) -> bool:
        # The serializers of cachelib log an error and return None.
        encoded = self._serializer.dumps(fields)
        return encoded is not None and bool(self.store.set({key: encoded}, ttl))

    def _leave_cookie(self) -> None:
        self.leaves_cookie = True
        _flask().request_finished.connect(_remove_cookie_header)


def _remove_cookie_header(app: Any, response: Any, **_others: object) -> None:
    if (session := of_request()) and session.leaves_cookie:
        start = app.session_interface.get_cookie_name(app) + "="
        cookies = response.headers.getlist("Set-Cookie")
        response.headers.setlist(
            "Set-Cookie", [one for one in cookies if not one.startswith(start)]
        )


def _key_of(session_id: str) -> str:
    prefix: str = getattr(_flask().current_app.session_interface, "key_prefix", "")
    return prefix + session_id


def is_first_read_of_cookie(key: str) -> bool:
    """Whether Flask-Session is loading the session of the request's cookie."""
    if not (flask := _flask()) or not flask.has_request_context() or of_request() is not None:
        return False
    cookie: str = flask.request.cookies.get(flask.current_app.config["SESSION_COOKIE_NAME"], "")
    return key == _key_of(cookie.partition(".")[0])  # A signature follows the ID after a dot.


def remember(session: CookieSession) -> None:
    """Note the session of the request's cookie."""
    _flask().request.kvorum_session = session


def of_request() -> CookieSession | None:
    """Return what `remember` has noted in the current request."""
    if (flask := _flask()) and flask.has_request_context():
        return getattr(flask.request, "kvorum_session", None)
    return None
