"""Decides what a request stores if other requests have changed its session. This module is pure.

1. A request stores only the fields that it has changed. If two requests change the same field, the
   last one wins, but a removal always wins.
2. It stores nothing if the session has ended, or if a login field has changed since the request
   read it. A request that itself logs in or out is the exception.

A login field that holds an object counts by the ID of this object. The other members merge like
fields.

A login or a logout takes over no fields that another request has stored for another user, because
these could give rights. session-merge.ts does the same, and both pass the vectors in
tests/integrations/session_merges.json.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, Literal, Self
from uuid import UUID

from kvorum.errors import InvalidArgument
from kvorum.patterns.sessions.data import ID_MEMBERS, check_names, login_value
from kvorum.patterns.shared.arguments import check_text

type Data = Mapping[Any, Any]
type UserField = str | Literal[False] | None
"""The option `user_field`. False says that no field holds the user."""

PERMANENT: Final = "_permanent"
"""A setting of the cookie. Flask-Session keeps this field when a session is cleared."""


class LoginFields:
    """The fields of a session that give rights. A dot in a name selects a nested field.

    `user` is the one that names the user. Without it, all of them together do so. `dump` encodes
    values that `==` cannot compare.
    """

    def __init__(
        self,
        names: Iterable[str] | None = None,
        user: UserField = None,
        dump: Callable[[Any], object] = repr,
    ) -> None:
        others = () if names is None else check_names(names)
        self.user: Final = None if user is None or user is False else check_text("user_field", user)
        if self.user == "":
            raise InvalidArgument("user_field needs the name of a field, or False")
        self.names: Final = tuple(others) if self.user is None else (self.user, *others)
        self._users = self.names if self.user is None else (self.user,)
        self._dump = dump

    @classmethod
    def of_django(
        cls, names: Iterable[str] | None, user: UserField, dump: Callable[[Any], object]
    ) -> Self:
        """The given fields, and those of django.contrib.auth."""
        others = () if names is None else check_names(names)
        logins = cls(["_auth_user_id", "_auth_user_hash", *others], user or "_auth_user_id", dump)
        if logins.user != "_auth_user_id":  # Such a site can also use Django's admin.
            logins._users += ("_auth_user_id",)
        return logins

    def check_user(self, data: Data) -> None:
        """Refuse an object without an ID, because a new user would look like a changed profile."""
        if self.user is not None and isinstance(login_value(data, self.user), dict):
            raise InvalidArgument(
                f"the field {self.user!r} of the session must be str, int or UUID, or a dict with "
                f"one of the members {', '.join(ID_MEMBERS)}: otherwise, name the member that "
                f'identifies the user, as in user_field="{self.user}.email"'
            )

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
        changed = self.changes(seen, own)
        if self.logs_out(seen, own) and (is_overtaken or not self.keeps_a_field(seen, own)):
            disputed = self._differences(own, stored)
            outdated = {*disputed, *(name.partition(".")[0] for name in disputed)}
            kept = (stored.keys() | changed.keys()) - outdated
            return {name: value for name, value in own.items() if name in kept}
        if is_overtaken:
            return None
        if self.logs_in(seen, own):  # No removal may take a part of the login away.
            return _with_changes(seen, own, stored, changed)
        return _with_changes(seen, own, stored, self.rebase(changed, seen, stored))

    def changes(self, seen: Data, own: Data) -> dict[Any, Any]:
        """The fields that a request has added or changed."""
        return {name: value for name, value in own.items() if not self._has(seen, name, value)}

    def rebase(self, changed: Data, seen: Data, stored: Data) -> dict[Any, Any]:
        """Return the fields to set in `stored`, for these changes of `seen`."""
        disputed = self._differences(seen, stored) + self._differences(seen, {**seen, **changed})
        objects = _paths_to(self.names) - _paths_to(disputed)

        def rebase_at(path: str, changed: Data, seen: Data, stored: Data) -> dict[Any, Any]:
            fields = {}
            for name, own in changed.items():
                old: Any = seen.get(name)
                new: Any = stored.get(name)
                inner = f"{path}{name}."
                if inner in objects and all(isinstance(one, dict) for one in (old, own, new)):
                    members = rebase_at(inner, self.changes(old, own), old, new)
                    fields[name] = _with_changes(old, own, new, members)
                elif name in stored or name not in seen:
                    fields[name] = own
            return fields

        return rebase_at("", changed, seen, stored)

    def has_user(self, data: Data) -> bool:
        """Whether a user is logged in."""
        return any(login_value(data, name) is not None for name in self._users)

    def differ(self, one: Data, other: Data) -> bool:
        """Whether any login field differs."""
        return bool(self._differences(one, other))

    def logs_in(self, seen: Data, own: Data) -> bool:
        """Whether a request that has changed `seen` to `own` has set a new user.

        Only an ID is a new user. A changed object without one can be the profile of the same user.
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
        return any(self._has(seen, name, own[name]) for name in own.keys() - {PERMANENT})

    def _users_in(self, seen: Data, own: Data) -> list[tuple[Any, Any]]:
        return [(login_value(seen, name), login_value(own, name)) for name in self._users]

    def _differences(self, one: Data, other: Data) -> list[str]:
        return [
            name
            for name in self.names
            if not self._is_same(login_value(one, name), login_value(other, name))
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


def _with_changes(seen: Data, own: Data, stored: Data, changed: Data) -> dict[Any, Any]:
    removed = seen.keys() - own.keys()
    return {name: value for name, value in stored.items() if name not in removed} | dict(changed)


def _paths_to(names: Iterable[str]) -> set[str]:
    """For "a.b", these are "a." and "a.b."."""
    return {
        f"{name}."[: end + 1] for name in names for end, one in enumerate(f"{name}.") if one == "."
    }
