"""Recognizes the calls of Flask-Session in a cache of cachelib.

Flask-Session gets the session of the cookie when a request begins, and sets it when the request
ends. `regenerate` deletes it in between, and the request then sets it with another key.

    replaced:KEY    the session KEY as `regenerate` has found it; expires after a minute

Without this record, a second `regenerate` could not tell a double click from a logout.
"""

import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from math import ceil
from typing import Any, Final

from kvorum.integrations.loaded_session import LoadedSession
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


@dataclass
class CookieSession:
    """The session that the current request has loaded for its cookie."""

    loaded: LoadedSession
    is_deleted: bool = False
    """This request has deleted the key."""
    is_replaced: bool = False
    last_stored: bytes | None = None
    """The session as `regenerate` has found it. None if it had ended."""

    def before_delete(self) -> None:
        """Note what the next key may inherit, unless the session is empty, as in a logout."""
        self.is_deleted = True
        if not _flask().session:
            return
        store, record = self.loaded.store, f"replaced:{self.loaded.key}"
        self.is_replaced = True
        if self.last_stored is not None:  # This request has already deleted the key.
            return
        self.last_stored = store.get_one(self.loaded.key, is_session=True)
        if self.last_stored is None:
            self.last_stored = store.get_one(record, is_session=True)
        else:
            store.set({record: self.last_stored}, RETIRED_SECONDS)

    def before_delete_many(self) -> None:
        """This is no `regenerate`, so only this request may continue the session with a new key."""
        self.is_deleted = True
        if self.last_stored is None:
            self.last_stored = self.loaded.store.get_one(self.loaded.key, is_session=True)

    def is_successor(self, key: str) -> bool:
        """Whether `regenerate` has given this key to the session."""
        return self.is_replaced and key.endswith(_flask().session.sid)


def remember(loaded: LoadedSession) -> None:
    """Note a session that was read, if it is that of the request's cookie."""
    if (flask := _flask()) and flask.has_request_context() and of_request() is None:
        app = flask.current_app
        cookie = flask.request.cookies.get(app.config["SESSION_COOKIE_NAME"], "")
        # A signature follows the ID after a dot.
        key = getattr(app.session_interface, "key_prefix", "") + cookie.partition(".")[0]
        if loaded.key == key:
            flask.request.kvorum_session = CookieSession(loaded)


def of_request() -> CookieSession | None:
    """Return what `remember` has noted in the current request."""
    if (flask := _flask()) and flask.has_request_context():
        return getattr(flask.request, "kvorum_session", None)
    return None
