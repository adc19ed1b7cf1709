"""`request.session`: a dict in which libraries log users in and out by changing fields.

The changes of a request are saved by the rule of _session_merge.py. A change of a login field
replaces the token in the same transaction. Every other write needs a valid token, so the store
refuses it if the session has ended, or if a login field has changed since the request read it.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from json import dumps
from typing import Any, Self

from kvorum.errors import InvalidArgument, QuotaExceeded
from kvorum.integrations._session_merge import LoginFields
from kvorum.integrations.starlette._request_session import RequestSession, _Cookie
from kvorum.patterns import Session, SessionStore
from kvorum.patterns.sessions import Fields
from kvorum.patterns.sessions.data import check_data, is_set, login_value, user_in
from kvorum.patterns.sessions.sessions import AFTER_DESTROY_ALL
from kvorum.patterns.shared.arguments import Id, check_id


class SessionDict(dict[str, Any]):
    """A copy of the data that finds its changes, also those in nested values."""

    accessed = modified = is_cleared = follows_destroy_all = False
    is_saved = False
    """The response has begun, so nothing would store a further change."""
    _assigned: frozenset[str] = frozenset()

    def __setitem__(self, name: str, value: Any) -> None:
        self.update({name: value})

    def update(self, other: Any = (), /, **more: Any) -> None:
        fields = dict(other, **more)
        self._check_change(fields)
        super().update(fields)
        self._assigned = self._assigned.union(fields)

    def __ior__(self, other: Any) -> Self:  # type: ignore[override,misc]  # as in dict
        self.update(other)
        return self

    def setdefault(self, name: str, default: Any = None, /) -> Any:
        self._check_change(name not in self)
        return super().setdefault(name, default)

    def __delitem__(self, name: str) -> None:
        self.pop(name)

    def pop(self, name: str, /, *default: Any) -> Any:
        self._check_change(name in self)
        return super().pop(name, *default)

    def popitem(self) -> tuple[str, Any]:
        self._check_change(self)
        return super().popitem()

    def __reduce__(self) -> tuple[Any, ...]:
        """Copies and pickles are plain, so they can be filled after the response has begun."""
        return dict, (dict(self),)

    def _check_change(self, is_change: object) -> None:
        if self.is_saved and is_change:
            raise InvalidArgument(
                "the response has begun, so this change of request.session would not be stored: "
                "make it earlier, or await request.state.session.update(...) or .logout()"
            )

    def mark_accessed(self) -> None:
        self.accessed = True

    def mark_modified(self) -> None:
        """Starlette needs this call after a nested change. Here it does not affect the saving."""
        self.accessed = self.modified = True

    def clear(self) -> None:
        self._check_change(self)
        super().clear()
        self.is_cleared = True
        self._stored: dict[str, str] = {}

    def reset(self, data: Mapping[str, Any]) -> None:
        super().clear()
        super().update(deepcopy(dict(data)))
        self._stored = {name: repr(value) for name, value in self.items()}  # 1 would equal True
        self.is_cleared, self._assigned = False, frozenset()

    def note_destroy_all(self) -> None:
        self.follows_destroy_all, self._assigned = True, frozenset()

    def assigned(self) -> dict[str, Any]:
        """The fields that the request has set, also to the values that they had."""
        return dict(_with_text_keys({name: self[name] for name in self._assigned & self.keys()}))

    def changes(self) -> tuple[dict[str, Any], set[str]]:
        """The fields that were set, and the names of those that were removed."""
        changed = {name: one for name, one in self.items() if repr(one) != self._stored.get(name)}
        changed = _with_text_keys(changed)
        return changed, self._stored.keys() - self.keys() - changed.keys()


def _with_text_keys(value: Any) -> Any:
    """Convert keys as the `json` module does for Starlette. The store refuses other keys."""
    if isinstance(value, dict):
        return {
            dumps(key) if isinstance(key, int | float | None) else key: _with_text_keys(one)
            for key, one in value.items()
        }
    return [_with_text_keys(one) for one in value] if isinstance(value, list | tuple) else value


class DictSession(RequestSession):
    """The session of a request that also has `request.session`."""

    def __init__(self, store: SessionStore, cookie: str | None, logins: LoginFields) -> None:
        super().__init__(store, cookie)
        self.fields = SessionDict()
        AFTER_DESTROY_ALL.set(self.fields.note_destroy_all)
        self._logins = logins

    async def load(self) -> Session | None:
        if not self._is_loaded:
            await super().load()
            with suppress(QuotaExceeded):
                await self._follow_user_field()
            self.fields.reset(self.data)
        return self._session

    async def login(
        self, user: Id, data: Mapping[str, Any] | None = None, *, remember: bool = True
    ) -> Session:
        self._check_cookie_can_be_set()
        await self.save()
        if self._logins.user is not None:
            value = user if isinstance(user, int) else check_id("the user", user)
            data = check_data(data or {}) | {self._logins.user: value}
        anonymous = {} if self._session is None or self._has_login() else dict(self._session.data)
        session = await super().login(user, data, remember=remember)
        earlier = {name: anonymous[name] for name in anonymous.keys() - (data or {}).keys()}
        if earlier and earlier.keys().isdisjoint(session.data):
            # The first login of a double click has ended the session, so the store copied nothing.
            session = await super().update(earlier)
        self.fields.reset(session.data)
        return session

    async def update(
        self, fields: Fields | None = None, /, *, remove: Iterable[str] = ()
    ) -> Session:
        await self.load()
        had_field = user_in(self.data, self._logins.user) is not None
        session = await super().update(fields, remove=remove)
        await self._follow_user_field(had_field=had_field)
        return self._session or session

    async def logout(self) -> None:
        self.fields.reset({})
        await super().logout()

    async def save(self) -> None:
        """Store the changes of the dict."""
        changed, removed = self.fields.changes()
        name = self._logins.user
        if self.fields.is_cleared and self._token is not None:
            is_remembered = self._is_remembered or self._session is None
            await super().logout()
            self._is_remembered = is_remembered
        is_repeated = self.fields.follows_destroy_all and user_in(self.fields.assigned(), name)
        if is_repeated and self._token is not None and await self._store.get(self._token) is None:
            # The request has ended its session, and logs in again.
            self._session, changed = None, self.fields.assigned() | changed
        if not (changed or removed):
            return
        if name is not None and (user := login_value(changed, name)) is not None:
            self._logins.check_user(changed)
            check_id(f"the field {name!r} of the session", user)

        seen = dict(self.data)
        token = None if self._session is None else self._token
        if token is not None and await self._save_existing(token, seen, changed, removed):
            return
        own = _with_changes(seen, changed, removed)
        is_login = self._logins.logs_in(seen, own)
        if token is not None:
            if is_login:
                # The fields of a user whose session has ended do not pass to the next one.
                changed = self.fields.assigned() | changed if self._has_login() else own
            elif self._logins.logs_out(seen, own):
                await super().logout()
                return
            else:
                self._cookie = _Cookie.LEAVE
        if is_login or (changed and self._cookie is not _Cookie.LEAVE):
            await self._create(changed)

    async def _create(self, data: dict[str, Any]) -> None:
        user = user_in(data, self._logins.user)
        with self._guard():
            self._token, self._session = await self._store.create(user, data=data)
        self._cookie = _Cookie.SET

    async def _save_existing(
        self, token: str, seen: dict[str, Any], changed: dict[str, Any], removed: set[str]
    ) -> bool:
        """Return False if the session has ended, or if another request has changed its login."""
        if not self._logins.differ(seen, _with_changes(seen, changed, removed)):
            fields = partial(self._rebase, changed, seen) if changed else None
            updated = await self._store.update(token, fields, self._session, remove=removed)
            self._session = updated or self._session
            return updated is not None
        try:
            return await self._change_login(changed, removed)
        except QuotaExceeded:
            # A logout takes effect even if its farewell message does not fit.
            emptied = {name: value for name, value in changed.items() if not is_set(value)}
            if emptied != changed and self._logins.logs_out(
                seen, _with_changes(seen, emptied, removed)
            ):
                await self._change_login(emptied, removed)
            raise

    def _rebase(
        self, changed: dict[str, Any], seen: dict[str, Any], stored: dict[str, Any]
    ) -> dict[str, Any]:
        return changed if stored == seen else self._logins.rebase(changed, seen, stored)

    async def _change_login(self, changed: dict[str, Any], removed: set[str]) -> bool:
        """Store the changes with a new token. Return whether they were stored."""
        seen = dict(self.data)
        own = _with_changes(seen, changed, removed)
        is_login = self._logins.logs_in(seen, own)
        saved = await self._store._change_login(  # noqa: SLF001 - only for this class
            self._token or "",
            lambda stored: self._logins.merge(seen, own, stored),
            self._logins.user,
            is_login=is_login,
            only_removes=not any(map(is_set, changed.values())),
        )
        if saved is not None:
            self._token, self._session = saved
            if is_login or self._cookie is not _Cookie.LEAVE:
                self._cookie = _Cookie.SET
        return saved is not None

    async def _follow_user_field(self, *, had_field: bool = False) -> None:
        """Correct the user of the session, because `SessionStore.update` changes only the data."""
        name, token, session = self._logins.user, self._token, self._session
        if name and token and session and session.user != user_in(session.data, name):
            user = await self._store._follow_user_field(token, name, had_field=had_field)  # noqa: SLF001 - only for this class
            self._session = replace(session, user=user)

    def _has_login(self) -> bool:
        if self._session is None:
            return False
        return super()._has_login() or self._logins.has_user(self._session.data)


def _with_changes(
    data: Mapping[str, Any], changed: Mapping[str, Any], removed: set[str]
) -> dict[str, Any]:
    return {name: value for name, value in data.items() if name not in removed} | dict(changed)
