"""Decides what a request stores if other requests have changed its session. This module is pure.

1. A request stores only the fields that it has changed. If two requests change the same field, the
   last one wins.
2. It stores nothing if the session has ended, or if a login field has changed since the request
   read it. A request that itself logs in or out is the exception.

A login or a logout takes over no fields that another request has stored for another user, because
these could give rights. session-merge.ts does the same, and both pass the vectors in
tests/integrations/session_merges.json.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final
from uuid import UUID

from kvorum.patterns.sessions.data import check_names

type Data = Mapping[Any, Any]

DEFAULT_LOGIN_FIELDS: Final = (
    "_auth_user_id",  # Django
    "_auth_user_hash",
    "_user_id",  # Flask-Login
    "passport.user",
    "user",
    "user_id",
    "userId",
    "username",
)
_PERMANENT: Final = "_permanent"
"""A setting of the cookie. Flask-Session keeps this field when a session is cleared."""


class LoginFields:
    """The fields of a session that give rights. A dot in a name selects a nested field.

    `user` is the one that names the user. Without it, these are the default fields among the
    names, or else all of them. `dump` encodes values that `==` cannot compare.
    """

    def __init__(
        self,
        names: Iterable[str] | None = None,
        user: str | None = None,
        dump: Callable[[Any], object] = repr,
    ) -> None:
        given = DEFAULT_LOGIN_FIELDS if names is None else check_names(names)
        self.names: Final = tuple(given) if user is None else (user, *given)
        self.user: Final = user
        usual = [name for name in given if name in DEFAULT_LOGIN_FIELDS]
        self._users = [user] if user is not None else usual or self.names
        self._dump = dump

    def merge(self, seen: Data, own: Data, stored: Data | None) -> dict[Any, Any] | None:
        """Return the session to store, or None if the request must store nothing.

        The request has changed `seen` to `own`, and other requests have changed it to `stored`,
        which is None if the session has ended.
        """
        is_overtaken = stored is None or (self.differ(seen, stored) and self.differ(own, stored))
        if self.logs_in(seen, own) and (is_overtaken or self.has_user(seen)):
            return dict(own)
        if stored is None:
            return None
        changed = {name: value for name, value in own.items() if not self._has(seen, name, value)}
        if self.logs_out(seen, own) and (is_overtaken or not self.keeps_a_field(seen, own)):
            disputed = self._differences(own, stored)
            outdated = {*disputed, *(name.partition(".")[0] for name in disputed)}
            kept = (stored.keys() | changed.keys()) - outdated
            return {name: value for name, value in own.items() if name in kept}
        if is_overtaken:
            return None
        removed = seen.keys() - own.keys()
        return {name: value for name, value in stored.items() if name not in removed} | changed

    def has_user(self, data: Data) -> bool:
        """Whether a user is logged in."""
        return any(_value_at(data, name) is not None for name in self._users)

    def differ(self, one: Data, other: Data) -> bool:
        """Whether any login field differs."""
        return bool(self._differences(one, other))

    def logs_in(self, seen: Data, own: Data) -> bool:
        """Whether a request that has changed `seen` to `own` has set a new user.

        Only an ID is a new user. A changed object can be the profile of the same one.
        """
        return self.has_user(own) and all(
            old is None
            or new is None
            or (isinstance(new, str | int | UUID) and str(old) != str(new))
            for old, new in self._users_in(seen, own)
        )

    def logs_out(self, seen: Data, own: Data) -> bool:
        """Whether it has removed the user, or has set the field to None, False or empty text."""
        return any(old is not None and new is None for old, new in self._users_in(seen, own))

    def keeps_a_field(self, seen: Data, own: Data) -> bool:
        """Whether `own` continues `seen`. After `clear`, it does not."""
        return any(self._has(seen, name, own[name]) for name in own.keys() - {_PERMANENT})

    def _users_in(self, seen: Data, own: Data) -> list[tuple[Any, Any]]:
        return [(_value_at(seen, name), _value_at(own, name)) for name in self._users]

    def _differences(self, one: Data, other: Data) -> list[str]:
        return [
            name
            for name in self.names
            if not self._is_same(_value_at(one, name), _value_at(other, name))
        ]

    def _has(self, data: Data, name: Any, value: Any) -> bool:
        return name in data and self._is_same(data[name], value)

    def _is_same(self, old: Any, new: Any) -> bool:
        """Equal objects can have different pickles, and objects without `__eq__` equal ones."""
        if type(old) is not type(new):
            return False
        with suppress(ValueError):  # The comparison of two arrays has no truth value.
            if old == new:
                return True
        return self._dump(old) == self._dump(new)


def is_set(value: object) -> bool:
    """Whether this value of a login field can give rights."""
    return not (value is None or value is False or (isinstance(value, str) and not value))


def _value_at(data: Data, name: str) -> Any:
    """The value of a login field, or None if it is not set."""
    value: Any = data
    for part in [name] if name in data else name.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value if is_set(value) else None
