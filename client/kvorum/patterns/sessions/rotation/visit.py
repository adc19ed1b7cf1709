"""The reads and transactions of one request, whose token other requests can replace at any time."""

# ruff: noqa: SLF001 - this package is a part of SessionStore

import secrets
from base64 import urlsafe_b64decode
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from datetime import timedelta
from hashlib import sha256
from typing import Any, NamedTuple

from kvorum.atomic import Atomic
from kvorum.codecs import JSON
from kvorum.durations import to_seconds
from kvorum.entry import Entry, IndexEntry
from kvorum.errors import InvalidArgument, QuotaExceeded
from kvorum.patterns.sessions import REFRESH_FRACTION, Session, SessionStore
from kvorum.patterns.sessions.data import Fields, encode_data
from kvorum.patterns.sessions.records import Found, log_invalid, session_in
from kvorum.patterns.sessions.rotation.history import Copy, History, without_withdrawn
from kvorum.patterns.sessions.tokens import Token
from kvorum.patterns.shared.arguments import check_id
from kvorum.toolkit import Deadline, take_turn


class Saved(NamedTuple):
    """The session as a request sees it after its write, and the secret for its response."""

    session: Session
    token: str | None = None
    receipt: str | None = None


class LoginFields(NamedTuple):
    """The fields that give rights."""

    names: Collection[str] | None = None
    """None if any field can give rights."""
    user: str | None = None
    """The one that gives the session its user."""

    def has(self, name: str) -> bool:
        return self.names is None or name in self.names

    def shares(self, name: str) -> bool:
        """Without a user field, programs rely on earlier tokens seeing no later value at all."""
        return self.user is not None and not self.has(name)


@dataclass
class _State:
    """The records of a session, and a transaction that applies only if they are unchanged."""

    found: Found
    data: dict[str, Any]
    history: History
    life: Entry[bytes]
    user_field: str | None
    """None if the session keeps the user that `create` gave it."""
    life_age: float
    is_used: bool
    """Whether a request with the current token has arrived."""
    now: float
    atomic: Atomic
    new_life_key: str | None = None
    """Set if the transaction writes the life record of a token that was not used yet."""

    @property
    def owner(self) -> str | None:
        """The only user that any token shows. The current token may not show it yet."""
        if self.user_field is None:
            return self.found.session.user
        late = {one.name: one.value for one in self.history.late}
        user = user_in(self.data, self.user_field)
        return user_in(late, self.user_field) if user is None else user


class Visit:
    """One request with a token and receipts.

    Only `load` checks the token. The other methods are for a request that has loaded its session,
    and take that session as `seen`. They return None if the session has ended.
    """

    def __init__(
        self, sessions: SessionStore, token: str, receipts: Iterable[str], logins: LoginFields
    ) -> None:
        self._sessions = sessions
        self._logins = logins
        self._token = Token.parse(token)
        self._receipts = {_hash(receipt) for receipt in receipts}
        self._lost_successor: str | None = None
        """The current token, if it should have reached the browser long before this request."""
        self.needs_token = False
        """The token in the main cookie does not show all that this request sees."""
        self.is_overtaken = False
        """Another request has replaced the token, and its response may still be on the way."""

    async def load(self, timeout: float | None) -> Session | None:
        """The session as the token and the receipts show it."""
        if (state := await self._read(timeout)) is None:
            return None
        token, history = self._token.hash, state.history
        if token != history.current:
            if token not in history.copies:
                return None
            if history.copies[token].is_overdue(state.now):
                self._lost_successor = history.current
            if not state.is_used and state.life_age >= state.found.idle * REFRESH_FRACTION:
                state.new_life_key = state.life.key
        if state.new_life_key or self._has_new_user(state):
            with suppress(QuotaExceeded):
                await self._commit(state, timeout)
        self.needs_token = bool(history.late_fields(token, self._receipts))
        return _showing(state, self._view(state, {}))

    async def save(
        self,
        seen: Session,
        fields: Mapping[str, Any],
        removed: Collection[str],
        timeout: float | None,
    ) -> Saved | None:
        """Store changes. No existing token gets the new values of login fields."""
        logins = self._logins

        def write(state: _State) -> Saved:
            view = self._view(state, seen.data)
            emptied = [name for name in emptied_by(fields, seen) if name in view]
            gone = {name for name in seen.data if view.get(name) is None}
            withdrawn = {name for name in gone if not logins.shares(name)} - {logins.user}
            added = {
                name: value
                for name, value in fields.items()
                if seen.data.get(name) is None or (value is not None and name not in withdrawn)
            }
            self._withdraw(state, view.keys() & removed, emptied)
            self._withdraw_other_user(state, added)
            own = {name: value for name, value in added.items() if not logins.shares(name)}
            if not self.is_overtaken and not any(map(logins.has, fields)):
                own = {}
            state.data |= {name: value for name, value in added.items() if name not in own}
            state.history.supersede(added.keys() - own, ())
            session = _with_data(state, self._view(state, seen.data) | added)
            if not added:
                state.atomic.use_headroom()
            if not own:
                return Saved(session)
            if self._may_replace(state):
                return self._replace(state, session, own)
            encode_data(state.data | own)  # The fields must fit when they are merged.
            receipt = secrets.token_urlsafe(32)
            state.history.add_late(_hash(receipt), own, state.data)
            return Saved(session, receipt=receipt)

        return await self._change(write, timeout)

    async def renew(self, seen: Session, max_age: float | None) -> Saved | None:
        """Replace the token to merge late fields, or if its cookie needs a new `max_age`."""

        def write(state: _State) -> Saved | None:
            if not self._may_replace(state):
                return None
            copy = state.history.copies.get(self._token.hash)
            age = state.life_age if copy is None else state.now - copy.replaced_at
            is_due = max_age and age >= min(max_age, state.found.idle) * REFRESH_FRACTION
            if not (is_due or self.needs_token):
                return None
            return self._replace(state, _with_data(state, self._view(state, seen.data)), ())

        return await self._change(write)

    async def update(
        self, seen: Session, fields: Fields, removed: Collection[str], timeout: float | None
    ) -> Saved | None:
        """Like `SessionStore.update`, but the caller sees only the data of its own token.

        With an earlier token, a function runs twice: on the current data, so that no update is
        lost, and on the data of that token, so that its result reveals nothing newer.
        """

        def fields_for(data: dict[str, Any]) -> dict[str, Any]:
            return dict(fields(deepcopy(data)) if callable(fields) else fields)

        def write(state: _State) -> Saved | None:
            view = self._view(state, seen.data)
            late = state.history.late_fields(state.history.current, self._receipts)
            stored = fields_for(state.data | late)
            added = fields_for(view) if self.is_overtaken else stored
            self._withdraw_other_user(state, stored)
            state.data |= stored
            if copy := state.history.copies.get(self._token.hash):
                copy.data |= added
            state.history.withdraw(state.data, stored)
            self._withdraw(state, removed, ())
            if not (added or stored):
                state.atomic.use_headroom()
            return Saved(_with_data(state, self._view(state, view | added)))

        return await self._change(write, timeout)

    async def rotate(self, seen: Session) -> Saved | None:
        """End all tokens. The new one gets only the data that this request may see."""

        def write(state: _State) -> Saved:
            saved = self._replace(state, _with_data(state, self._view(state, seen.data)), ())
            state.history = History(state.history.current)
            return saved

        return await self._change(write)

    async def end(self) -> bool:
        """End the session, whichever token it has now. Return whether it existed."""
        if (state := await self._read()) is None:
            return False
        atomic = self._sessions._kv.atomic().use_headroom()
        atomic.delete_range(self._sessions._prefix(self._token.id))
        self._sessions._retire(atomic, state.history.current)
        try:
            await atomic.commit()
        except QuotaExceeded:  # The headroom is full too, but a delete needs no space.
            await self._sessions._kv.delete_range(self._sessions._prefix(self._token.id))
        return True

    def _view(self, state: _State, seen: Mapping[str, Any]) -> dict[str, Any]:
        token, history = self._token.hash, state.history
        if token == history.current:
            data = state.data
        elif token in history.copies:
            shared = {name: one for name, one in state.data.items() if self._logins.shares(name)}
            data = history.copies[token].data | shared
        else:  # The token has ended during its request, so it learns nothing new.
            data = without_withdrawn(seen, state.data)
        return data | history.late_fields(token, self._receipts)

    def _withdraw(self, state: _State, removed: Collection[str], emptied: Collection[str]) -> None:
        state.data |= dict.fromkeys(emptied)
        for name in removed:
            state.data.pop(name, None)
        state.history.withdraw(state.data, {*removed, *emptied})

    def _withdraw_other_user(self, state: _State, fields: Mapping[str, Any]) -> None:
        """Otherwise an earlier token would keep a login that `destroy_all` does not find."""
        if (name := self._logins.user) is not None and fields.get(name) is not None:
            state.user_field = name
            if user_in(fields, name) != state.owner:
                self._withdraw(state, [name], ())

    def _may_replace(self, state: _State) -> bool:
        current = state.history.current
        return current == self._token.hash or (
            current == self._lost_successor and not state.is_used
        )

    def _replace(self, state: _State, session: Session, added: Collection[str]) -> Saved:
        old, new = self._token.hash, Token.new(urlsafe_b64decode(self._token.id))
        copy = state.history.copies.get(old)
        self._sessions._retire(state.atomic, state.history.current)
        state.history.replace(old, Copy(copy.data if copy else state.data, state.now), new.hash)
        state.history.supersede(added, self._receipts)
        state.atomic.delete(state.life.key)
        state.data, state.new_life_key = dict(session.data), self._sessions._life(new)
        return Saved(session, token=new.text)

    def _has_new_user(self, state: _State) -> bool:
        """Whether the life record or its index entry differs from the user field."""
        return state.user_field is not None and (
            user_in(state.data, state.user_field) != state.found.session.user
            or self._index_entries(state) != list(state.life.index_entries)
        )

    def _index_entries(self, state: _State) -> list[IndexEntry]:
        owner = state.owner
        return [] if owner is None else [self._sessions._index_entry(owner, self._token.id)]

    def _put_life(self, state: _State) -> None:
        """Write the life record so that the first use of its token leaves a trace.

        Until then, its TTL is a millisecond short of the idle time, and a refresh is due. That
        refresh sets the full idle time, in all versions and languages.
        """
        life, ttl = dict(state.found.rewritten_life), state.found.idle
        if state.user_field is not None:
            life |= {"user": user_in(state.data, state.user_field), "user_field": state.user_field}
        if state.new_life_key or not state.is_used:
            ttl = to_seconds(max(life["idle_ms"] - 1, 1))
            state.atomic.delete(self._sessions._refreshed(self._token.id))
        key, entries = state.new_life_key or state.life.key, self._index_entries(state)
        state.atomic.put(key, life, ttl=ttl, index_entries=entries, type="json")

    async def _change(
        self, write: Callable[[_State], Saved | None], timeout: float | None = None
    ) -> Saved | None:
        kv = self._sessions._kv
        deadline = Deadline.of(kv, timeout)
        async with take_turn(kv, self._sessions._data(self._token.id), deadline.left()):
            while state := await self._read(deadline.left()):
                if not state.history.knows(self._token.hash) or (saved := write(state)) is None:
                    break
                if await self._commit(state, deadline.left()):
                    if saved.receipt is not None:
                        self._receipts.add(_hash(saved.receipt))
                    return saved
                await deadline.back_off()
        return None

    async def _commit(self, state: _State, timeout: float | None = None) -> bool:
        """Always write the data, because its revision also guards the history."""
        name, idle, atomic = self._token.id, state.found.idle, state.atomic
        if state.new_life_key or self._has_new_user(state):
            self._put_life(state)
        atomic.put(self._sessions._data(name), encode_data(state.data), ttl=idle, type="bytes")
        atomic.put(self._sessions._tokens(name), state.history.encode(), ttl=idle, type="bytes")
        return (await atomic.otherwise().commit(timeout=timeout)).succeeded

    async def _read(self, timeout: float | None = None) -> _State | None:
        sessions, name = self._sessions, self._token.id
        page = await sessions._kv.list(sessions._prefix(name), type="bytes", timeout=timeout)
        records = {entry.key: entry for entry in page}
        life = next((entry for entry in page if entry.key.startswith(sessions._lives(name))), None)
        if life is None or life.expires_at is None or page.at is None:
            return None
        data, end = records.get(sessions._data(name)), records.get(sessions._end(name))
        found = session_in(life, data, end, page.at, sessions._lifetime)
        if found is None or found.is_over:
            return None

        now, history = page.at.timestamp(), History(life.key.removeprefix(sessions._lives(name)))
        is_used = life.expires_at - life.updated_at >= timedelta(seconds=found.idle)
        if entry := records.get(sessions._tokens(name)):
            try:
                stored = History.decode(entry.value)
                stored.expire(now, is_current_used=is_used)
                stored.withdraw(found.session.data)
                history = stored if stored.current == history.current else history
            except ValueError, LookupError, TypeError, AttributeError:
                log_invalid(entry.key)
        self.is_overtaken = history.current != self._token.hash

        atomic = sessions._kv.atomic().check(life.key, revision=life.revision)
        atomic.check(sessions._data(name), revision=found.data_revision)
        if end is not None:
            atomic.check(end.key, exists=True)
        if not is_used and self.is_overtaken:
            atomic.check(sessions._refreshed(name), exists=sessions._refreshed(name) in records)
        age = (page.at - life.updated_at).total_seconds()
        fields, marked = dict(found.session.data), found.life.get("user_field")
        user_field = self._logins.user or marked
        if not marked and found.session.user is not None and user_in(fields, user_field) is None:
            user_field = None
        return _State(found, fields, history, life, user_field, age, is_used, now, atomic)


def user_in(data: Mapping[str, Any], field: str | None) -> str | None:
    """The user as text. None if the field is missing, or if its value cannot name a user."""
    try:
        return (check_id("the user", data[field]) or None) if field and field in data else None
    except InvalidArgument:
        return None


def emptied_by(fields: Mapping[str, Any], seen: Session) -> list[str]:
    """The fields whose values are replaced by None."""
    return [name for name in fields if fields[name] is None and seen.data.get(name) is not None]


def _with_data(state: _State, data: dict[str, Any]) -> Session:
    return _showing(state, JSON.decode(encode_data(data)))


def _showing(state: _State, data: dict[str, Any]) -> Session:
    user = state.owner if state.user_field is None else user_in(data, state.user_field)
    return replace(state.found.session, user=user, data=data)


def _hash(receipt: str) -> str:
    return sha256(receipt.encode()).hexdigest()
