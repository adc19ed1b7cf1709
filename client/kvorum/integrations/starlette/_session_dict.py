"""`request.session`: a dict in which libraries log users in and out by changing fields.

patterns/sessions/rotation has the rules for tokens and receipts. This file puts them into cookies:

    NAME          the token
    NAME.~FIELDS  a receipt. FIELDS is a hash of the changed names, so a burst of similar requests
                  sets only one cookie.
    NAME.~        a spare copy of the token of a login, if a response with a token of the previous
                  session can still arrive and overwrite NAME. It counts only if the session of
                  NAME has ended.

A request with a retired token cannot know whether the browser has got a newer cookie, or has lost
that response. It therefore puts the token of a new session only into NAME.~, which is right in both
cases. A request that sets the user field is certainly a login, and also sets NAME.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from hashlib import sha256
from json import dumps
from typing import Any, Final, Self

from kvorum.errors import InvalidArgument, InvalidToken, LimitExceeded, QuotaExceeded
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.starlette._request_session import RequestSession, _Cookie
from kvorum.patterns import Session, SessionStore
from kvorum.patterns.sessions import UNTIL_CLOSED, Fields
from kvorum.patterns.sessions.data import check_data
from kvorum.patterns.sessions.rotation.visit import LoginFields, Saved, Visit, emptied_by, user_in
from kvorum.patterns.sessions.sessions import AFTER_DESTROY_ALL, REFRESH, UPDATE
from kvorum.patterns.sessions.tokens import Token
from kvorum.patterns.shared.arguments import Id, check_id

_MAX_RECEIPTS: Final = 8
"""Up to this number, merged receipts stay: deleting one can hit a newer one of the same name."""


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


def _id_of(cookie: str) -> str:
    return Token(cookie.removeprefix(UNTIL_CLOSED)).id


class DictSession(RequestSession):
    """The session of a request that also has `request.session`."""

    def __init__(
        self, store: SessionStore, cookies: Mapping[str, str], name: str, logins: LoginFields
    ) -> None:
        super().__init__(store, cookies.get(name))
        self.fields = SessionDict()
        AFTER_DESTROY_ALL.set(self.fields.note_destroy_all)
        self._logins = logins
        self._repeats_token = logins.names is not None and logins.user is None
        """With only `login_fields`, programs can rely on a renewal that keeps the token."""
        self._prefix = f"{name}.~"
        self._spare = cookies.get(self._prefix)
        self._needs_spare = False
        self._receipts = {
            name: value.removeprefix(UNTIL_CLOSED)
            for name, value in cookies.items()
            if re.fullmatch(re.escape(self._prefix) + "[0-9a-f]{8}", name)
        }
        self._new_receipts: dict[str, str] = {}
        self._visit: Visit | None = None
        """Set while the request uses a session that it has loaded with a token of the browser."""

    async def load(self) -> Session | None:
        if not self._is_loaded:
            await self._load_token()
            if self._session is None and self._token is not None and self._spare:
                first = self._token, self._is_remembered
                self._token = self._spare.removeprefix(UNTIL_CLOSED)
                self._is_remembered, self._is_loaded = self._token == self._spare, False
                if await self._load_token() is None:
                    self._token, self._is_remembered = first
                elif self._visit is not None:
                    self._visit.needs_token = True
            self.fields.reset(self.data)
        return self._session

    async def _load_token(self) -> Session | None:
        token = self._token or ""

        async def refresh(store: SessionStore, timeout: float | None) -> Session | None:
            current = await SessionStore.refresh(store, token, timeout=timeout)
            self._visit = Visit(store, token, self._receipts.values(), self._logins)
            if current is not None and not self._receipts and self._has_its_user(current):
                return current
            seen = await self._visit.load(timeout)
            return seen and replace(seen, refreshed=current is not None and current.refreshed)

        with REFRESH.set(token, refresh):
            if await super().load() is None:
                self._visit = None
        return self._session

    async def login(
        self, user: Id, data: Mapping[str, Any] | None = None, *, remember: bool = True
    ) -> Session:
        self._check_cookie_can_be_set()
        await self.save()
        if self._logins.user is not None:
            value = user if isinstance(user, int) else check_id("the user", user)
            data = check_data(data or {}) | {self._logins.user: value}
        visit, previous = self._visit, self._session
        session = await super().login(user, data, remember=remember)
        self._visit = None
        if visit is not None and previous is not None and self._token is not None:
            # The store has neither ended the session of an earlier token, nor copied late fields.
            self._needs_spare = await visit.end()
            if previous.user is None and (self._needs_spare or visit.needs_token):
                fields = {**previous.data, **(data or {})}
                self._session = session = await self._store.update(self._token, fields) or session
        self.fields.reset(session.data)
        return session

    async def update(
        self, fields: Fields | None = None, /, *, remove: Iterable[str] = ()
    ) -> Session:
        is_new = await self.load() is None
        session = await super().update(fields, remove=remove)
        self._needs_spare |= is_new and self._cookie is _Cookie.LEAVE
        if not self._has_its_user(session) and (visit := self._new_visit()):
            self._session = session = await visit.load(None) or session
        return session

    def _has_its_user(self, session: Session) -> bool:
        return self._logins.user is None or session.user == user_in(session.data, self._logins.user)

    async def _update_existing(
        self, token: str, found: Session, fields: Fields | None, remove: Iterable[str]
    ) -> Session | None:
        async def update(
            store: SessionStore, fields: Fields, remove: list[str], timeout: float | None
        ) -> Session | None:
            visit = self._visit
            if visit is None or not (visit.needs_token or self._logins.user):
                updated = await SessionStore.update(
                    store, token, fields, found, remove=remove, timeout=timeout
                )
                if visit is None or updated is not None:
                    return updated
            if saved := await visit.update(found, fields, remove, timeout):
                return saved.session
            self._visit = None
            return None

        with UPDATE.set(token, update):
            return await super()._update_existing(token, found, fields, remove)

    async def rotate(self) -> Session | None:
        self._check_cookie_can_be_set()
        if (visit := self._visit) is None or self._session is None:
            return await super().rotate()
        if saved := await visit.rotate(self._session):
            self._accept(saved)
            self._needs_spare = visit.is_overtaken
        else:
            self._session = self._visit = None
        return self._session

    async def logout(self) -> None:
        self.fields.reset({})
        await super().logout()

    async def _destroy(self, token: str) -> bool:
        visit, self._visit = self._visit, None
        if self._spare and _id_of(self._spare) != _id_of(token):
            with suppress(InvalidToken):  # Otherwise, its session could take the place of this one.
                await super()._destroy(self._spare)
        if await super()._destroy(token):
            return True
        self._needs_spare = visit is not None and await visit.end()
        return self._needs_spare

    async def save(self) -> None:
        """Store the changes of the dict."""
        changed, removed = self.fields.changes()
        if self.fields.is_cleared and self._session is not None:
            is_remembered = self._is_remembered
            await super().logout()
            self._is_remembered = is_remembered
        elif self.fields.is_cleared and self._token is not None:
            await self._store._end_rotated(self._token)  # noqa: SLF001 - as in `logout`
        name, assigned, is_login = self._logins.user, self.fields.assigned(), False
        is_repeated = self.fields.follows_destroy_all and user_in(assigned, name) is not None
        if is_repeated and self._token is not None and await self._store.get(self._token) is None:
            changed = assigned | changed  # The request has ended its session, and logs in again.
        if not (changed or removed):
            return
        if name is not None and changed.get(name) is not None:
            is_login = check_id(f"the field {name!r} of the session", changed[name]) != ""
            if not is_login:  # This is a log-out, which a full store accepts as a removal.
                removed.add(name)
        if self._visit is not None and self._token is not None and self._session is not None:
            await self._save_existing(self._token, self._session, changed, removed)
            if not (is_login and self._cookie is _Cookie.LEAVE):
                return
            self._session = self._visit = None  # It has ended, so the login needs a new one.
            changed = assigned | changed
        if any(map(self._logins.has, changed)) and self._cookie in (_Cookie.KEEP, _Cookie.RENEW):
            await self.rotate()
        await self.update(changed, remove=removed)
        if is_login:
            self._cookie = _Cookie.SET

    async def _save_existing(
        self, token: str, seen: Session, changed: dict[str, Any], removed: set[str]
    ) -> None:
        async def update(
            store: SessionStore, fields: Fields, remove: list[str], timeout: float | None
        ) -> Session | None:
            if (visit := self._visit) is None:  # A subclass writes again, after the rotation.
                new = self._token or token
                return await SessionStore.update(store, new, fields, remove=remove, timeout=timeout)
            added = fields(dict(seen.data)) if callable(fields) else fields
            try:
                saved = await visit.save(seen, added, remove, timeout)
            except QuotaExceeded:
                # A log-out takes effect even if its farewell message does not fit.
                if (emptied := dict.fromkeys(emptied_by(added, seen))) or remove:
                    await visit.save(seen, emptied, remove, timeout)
                raise
            if saved is None:
                self._cookie = _Cookie.LEAVE
                return None
            self._accept(saved)
            if saved.receipt is not None:
                names = sha256(dumps(sorted(added)).encode()).hexdigest()[:8]
                self._new_receipts[self._prefix + names] = self._cookie_value(saved.receipt)
            return saved.session

        with UPDATE.set(token, update):
            self._session = await self._store.update(token, changed, seen, remove=removed) or seen

    def _accept(self, saved: Saved) -> None:
        if saved.token is not None:
            self._token, self._cookie, self._visit = saved.token, _Cookie.SET, None

    async def _new_cookies(self, name: str, max_age: int | None) -> dict[str, str]:
        if (visit := self._visit) is not None and self._session is not None:
            is_due = self._is_renewal_due(max_age) or (visit.is_overtaken and self._is_remembered)
            age = max_age if is_due and not self._repeats_token else None
            if age or visit.needs_token:
                with suppress(*STORE_IS_AWAY, LimitExceeded):  # The cookies stay valid.
                    if saved := await visit.renew(self._session, age):
                        self._accept(saved)
        cookies = await super()._new_cookies(name, max_age)
        if self._cookie is _Cookie.LEAVE and self._needs_spare and self._token is not None:
            return {self._prefix: self._cookie_value(self._token)}
        if self._cookie not in (_Cookie.SET, _Cookie.DELETE):
            return cookies | self._new_receipts
        if self._cookie is _Cookie.DELETE or len(self._receipts) > _MAX_RECEIPTS:
            cookies |= dict.fromkeys(self._receipts, "")
        if self._needs_spare:
            cookies[self._prefix] = cookies[name]
        elif self._spare and _id_of(self._spare) != _id_of(cookies[name]):
            # A spare of this session stays, because a concurrent login may have set a newer one.
            cookies[self._prefix] = ""
        self._visit = self._new_visit()  # for a task or a WebSocket
        return cookies

    def _new_visit(self) -> Visit | None:
        kind: type = type(self._store)  # A mock only claims to be an instance.
        if self._token is not None and issubclass(kind, SessionStore):
            with suppress(InvalidToken):  # A test double can have its own tokens.
                return Visit(self._store, self._token, (), self._logins)
        return None

    async def _has_to_renew(self, max_age: int | None) -> bool:
        """If any response can replace the token, repeating it could overwrite its successor."""
        may_repeat = self._repeats_token or self._visit is None
        return may_repeat and await super()._has_to_renew(max_age)
