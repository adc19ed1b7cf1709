"""`SessionStore`, and the records that it writes.

    NAME:ID:data         {"field": ...}: the data of the program
    NAME:ID:end          expires at the maximum age, if the session has one
    NAME:ID:life:HASH    {"user", "idle_ms", "ends", "created_ms"}: expires after the idle time
    NAME:ID:refreshed    expires a tenth of the idle time after each refresh
    NAME:retired:HASH    expires RETIRED_SECONDS after the token was replaced; false after `create`
    NAME:retired:ID      the same, after `destroy_all` has ended the session and kept another one
    index NAME.user      USER:ID, of the life record

ID is the public name of a session. HASH is the SHA-256 hash of its token.

Rules of this file:

- A session exists as long as its life record and, if it has one, its end record. The store lets
  them expire. Only `create` writes a life record without checking that the session exists.
  Therefore no late write can restore a session that has ended.
- A session that was created with a longer maximum age, or with none, gets that of this store. Reads
  compare its age with the time of the store. `refresh` stores the result for all other programs.
- The data record lives as long as the life record: each refresh gives it the full idle time, and
  no write shortens that. Data without a life record is not a session, and expires.
- One list reads all records of a session, at one revision and in one round trip.
- A session with an invalid record counts as ended, so its user can log in again. The key is logged.
"""

import secrets
from base64 import urlsafe_b64decode
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextvars import ContextVar
from dataclasses import replace
from datetime import timedelta
from functools import partial
from types import EllipsisType
from typing import Any, Final

from kvorum import keys
from kvorum.atomic import Atomic
from kvorum.codecs import JSON
from kvorum.durations import Duration, to_seconds, ttl_to_milliseconds
from kvorum.entry import Entry, IndexEntry, Page
from kvorum.errors import InvalidArgument, LimitExceeded, QuotaExceeded
from kvorum.kv import KV
from kvorum.patterns.sessions.data import Fields, check_data, check_names, encode_data, user_in
from kvorum.patterns.sessions.records import Found, id_in, log_invalid, session_in
from kvorum.patterns.sessions.results import Session, SessionPage
from kvorum.patterns.sessions.tokens import ID_BYTES, ID_LENGTH, RETIRED_SECONDS, Token
from kvorum.patterns.shared.arguments import Id, check_id, check_text
from kvorum.toolkit import (
    DECLINED,
    Deadline,
    Declined,
    StrongConsistency,
    check_one_partition,
    check_strong_consistency,
    in_calling_thread,
    take_turn,
)
from kvorum.toolkit._inner import paging
from kvorum.toolkit._local_reads import peek

MAX_SESSION_PAGE: Final = 100
"""The maximum number of sessions in a page. With the largest data, they are within
MAX_RESULT_BYTES."""
REFRESH_FRACTION: Final = 0.1
"""The part of the idle time that has to pass before a refresh writes again."""

AFTER_DESTROY_ALL: Final = ContextVar[Callable[[], None]]("AFTER_DESTROY_ALL", default=lambda: None)


class SessionStore:
    """Login sessions with an idle time and a maximum age.

        sessions = SessionStore(kv, ttl=1800, lifetime=timedelta(days=7))
        token, session = await sessions.create("alice", data={"theme": "dark"})
        session = await sessions.refresh(token)         # for each request; None: log in again
        await sessions.destroy(token)

    Guarantee: a session that was destroyed or has expired never exists again, and a replaced token
    never becomes valid again, even if other requests are still running. Both time limits are exact,
    by log time. The store contains no tokens, and neither do errors and reprs.

    Cost in round trips: `create`, `get` and `destroy` 1; `refresh` 1, or 2 if it writes; `update`,
    `pop` and `rotate` 2; `of_user` and `destroy_all` 2 for each 100 sessions.

    `ttl` is the idle time: how long a session lives without a refresh. `lifetime` is its maximum
    age. Both are in seconds, or timedeltas. Existing sessions keep their idle time, but a shorter
    `lifetime` applies to them too. `consistency` is that of the reads of `get` and `refresh`, as in
    `KV.get`. Wherever a token is expected, the cookie of `SessionMiddleware` is accepted too.
    """

    def __init__(
        self,
        kv: KV,
        *,
        ttl: Duration,
        lifetime: Duration | None = None,
        name: str = "session",
        consistency: StrongConsistency = "linearizable",
    ) -> None:
        self._kv = check_one_partition(kv, name, "the session store")
        self._name = keys.check_name(name, "a session store")
        self._consistency = check_strong_consistency(consistency)
        self._index = f"{self._name}.user"
        self._idle_ms = ttl_to_milliseconds(ttl)
        if not self._idle_ms:
            raise InvalidArgument("a session store needs a ttl, the idle time of its sessions")
        self._idle = to_seconds(self._idle_ms)
        lifetime_ms = ttl_to_milliseconds(lifetime)
        self._lifetime = None if lifetime is None else timedelta(milliseconds=lifetime_ms)
        if lifetime is not None and lifetime_ms < self._idle_ms:
            raise InvalidArgument(
                f"the lifetime of a session, {lifetime!r}, is shorter than its ttl, {ttl!r}"
            )

    @property
    def ttl(self) -> float:
        """The idle time of new sessions in seconds."""
        return self._idle

    async def create(
        self,
        user: Id | None = None,
        *,
        data: Mapping[str, Any] | None = None,
        replaces: str | None = None,
        ttl: Duration | None = None,
        timeout: float | None = None,
    ) -> tuple[str, Session]:
        """Create a session. Return its token, which is secret, and the session.

        `data` is a JSON object. Raises `LimitExceeded` if it has more than MAX_SESSION_BYTES.

        `replaces` is the token that the browser had before this login. Its session ends in the same
        transaction, and its token is retired. If that session had no user, its data is copied, so
        that a shopping cart survives the login.

        `ttl` gives this session its own idle time. The `lifetime` of the store still applies.
        """
        if (user := None if user is None else check_id("the user", user)) == "":
            raise InvalidArgument("the user of a session cannot be empty: pass None for no user")
        idle_ms = self._idle_ms if ttl is None else ttl_to_milliseconds(ttl)
        token = Token.new(secrets.token_bytes(ID_BYTES))
        given = {} if data is None else check_data(data)
        replaced = None if replaces is None else Token.parse(replaces)
        deadline = Deadline.of(self._kv, timeout)
        while True:
            atomic, fields = self._kv.atomic(), given
            if replaced is not None:
                old = await self._read(replaced, deadline.left())
                if old is not None:
                    # If the data is updated in the meantime, start again, so that the update is
                    # copied too.
                    atomic.check(self._data(replaced.id), revision=old.data_revision)
                    atomic.delete_range(self._prefix(replaced.id))
                    if old.session.user is None and not old.is_over:
                        fields = {**old.session.data, **given}
                self._retire(atomic, replaced.hash, by_login=True)
            encoded = encode_data(fields)
            self._put_session(atomic, token, user, encoded, idle_ms)
            result = await atomic.otherwise().commit(timeout=deadline.left())
            if result.succeeded:
                break
            await deadline.back_off()
        idle = timedelta(milliseconds=idle_ms)
        return token.text, Session(
            id=token.id,
            user=user,
            data=JSON.decode(encoded),
            created_at=result.at,
            expires_at=result.at + min(idle, self._lifetime or idle),
        )

    async def get(self, token: str, *, timeout: float | None = None) -> Session | None:
        """Read a session. None if it does not exist. `InvalidToken` if the text is not a token."""
        found = await self._read(Token.parse(token), timeout, self._consistency)
        return None if found is None or found.is_over else found.session

    def _get_at_once(self, token: str, timeout: float | None) -> Session | Declined:
        """The result of `get` and `refresh`, if this process has a session that needs no write."""
        parsed, kv = Token.parse(token), self._kv
        try:
            data = peek(kv, self._data(parsed.id), timeout)
            refreshed = peek(kv, self._refreshed(parsed.id), None)
            end = peek(kv, self._end(parsed.id), None)
            # If the token is valid now, it was valid during the earlier reads.
            life = peek(kv, self._life(parsed), None)
        except KeyError:
            return DECLINED
        if refreshed is None or refreshed.expires_at is None:
            return DECLINED
        # The time of the store is before the expiry of `refreshed`.
        found = session_in(life, data, end, refreshed.expires_at, self._lifetime)
        return found.session if found and not found.is_over and found.new_end is None else DECLINED

    def _refresh_at_once(self, token: str, timeout: float | None) -> Session | Declined:
        return self._get_at_once(token, timeout)

    async def refresh(self, token: str, *, timeout: float | None = None) -> Session | None:
        """Read a session, and restart its idle time. Return None if the session does not exist.

        This writes only after a tenth of the idle time has passed, so most requests only read. The
        session still ends at its maximum age. A full store returns the session without refreshing
        it, so that its user can still log out.
        """
        parsed = Token.parse(token)
        deadline = Deadline.of(self._kv, timeout)
        while found := await self._read(parsed, deadline.left(), self._consistency):
            if found.is_over:
                await self.destroy(token, timeout=deadline.left())
                break
            if not found.is_due:
                return found.session
            atomic = self._if_it_exists(parsed, found).touch(self._data(parsed.id), found.idle)
            if found.new_end is None:
                atomic.touch(self._life(parsed), found.idle)
                self._put_refreshed(atomic, parsed, found.idle)
            else:
                atomic.check(self._life(parsed), revision=found.life_revision)
                atomic.put(self._end(parsed.id), True, ttl=found.new_end, type="json")
                self._put_life(atomic, parsed, {**found.rewritten_life, "ends": True})
            try:
                result = await atomic.otherwise().commit(timeout=deadline.left())
            except QuotaExceeded:
                return found.session
            if result.succeeded:
                expires_at = found.expires_at(result.at)
                return replace(found.session, expires_at=expires_at, refreshed=True)
            if found.new_end is None:
                break
            await deadline.back_off()  # A concurrent request may have stored the new end first.
        return None

    async def update(
        self,
        token: str,
        fields: Fields | None = None,
        known: Session | None = None,
        /,
        *,
        remove: Iterable[str] = (),
        timeout: float | None = None,
        **more: Any,
    ) -> Session | None:
        """Set and remove fields of the data. Return the session, or None if it does not exist.

        Other fields stay, even if other requests change them at the same time. The expiry time
        stays too. Use `fields` for names that are not Python identifiers, or that are parameters of
        this method, and for `ttl`.

        If the new value of a field depends on the old one, pass a function. Otherwise one of two
        concurrent updates is lost. The function gets the current data and returns the fields to
        set. It runs again if the data has changed in the meantime.

            await sessions.update(token, lambda data: {"cart": [*data.get("cart", []), "pen"]})

        `known` is the session as the caller has read it. If its data is still the same, the update
        needs only one round trip. A full store accepts an update that only removes fields.
        """
        parsed = Token.parse(token)
        if "ttl" in more:
            raise InvalidArgument(
                "only create sets the ttl of a session: to store a field with this name, pass "
                '{"ttl": value}'
            )
        # Check the fields before the first read.
        given = {} if fields is None or callable(fields) else check_data(fields)
        removed = check_names(remove)

        def added(data: dict[str, Any]) -> dict[str, Any]:
            return (check_data(fields(data)) if callable(fields) else given) | more

        def changed(old: Mapping[str, Any]) -> bytes:
            data = dict(old)
            data |= added(data)
            for name in removed:
                data.pop(name, None)
            return encode_data(data)

        async def change(old: Mapping[str, Any]) -> bytes:
            if callable(fields):
                return await in_calling_thread(partial(changed, old), deadline)
            return changed(old)

        deadline = Deadline.of(self._kv, timeout)
        only_removes = bool(removed) and not (fields or more)
        if known is not None and (
            found := await self._update_known(
                parsed, known, change, deadline, only_removes=only_removes
            )
        ):
            return None if found.is_over else found.session

        key = self._data(parsed.id)
        async with take_turn(self._kv, key, deadline.left()):
            while (found := await self._read(parsed, deadline.left())) and not found.is_over:
                encoded = await change(found.session.data)
                atomic = self._if_it_exists(parsed, found).check(key, revision=found.data_revision)
                atomic.put(key, encoded, ttl=found.idle, type="bytes")
                if only_removes:
                    atomic.use_headroom()
                if (await atomic.otherwise().commit(timeout=deadline.left())).succeeded:
                    return replace(found.session, data=JSON.decode(encoded))
                await deadline.back_off()
        return None

    async def pop(
        self, token: str, field: str, default: Any = None, *, timeout: float | None = None
    ) -> Any:
        """Remove a field, and return its value. Only one of concurrent callers gets the value.

        Returns `default`, after one round trip, if the field or the session does not exist.
        """
        check_text("the field", field)
        parsed = Token.parse(token)
        key, deadline = self._data(parsed.id), Deadline.of(self._kv, timeout)
        while (found := await self._read(parsed, deadline.left())) and not found.is_over:
            data = dict(found.session.data)
            if field not in data:
                break
            value = data.pop(field)
            atomic = self._if_it_exists(parsed, found).check(key, revision=found.data_revision)
            atomic.put(key, encode_data(data), keep_ttl=True, type="bytes").use_headroom()
            if (await atomic.otherwise().commit(timeout=deadline.left())).succeeded:
                return value
            await deadline.back_off()
        return default

    async def rotate(self, token: str, *, timeout: float | None = None) -> str | None:
        """Replace the token of a session. Return the new one, or None if the session does not
        exist.

        The old token becomes invalid at once, and the session is refreshed. Call it when the rights
        of the user change: an older token, which others may know, does not get the new rights.
        """
        old = Token.parse(token)
        deadline = Deadline.of(self._kv, timeout)
        while (found := await self._read(old, deadline.left())) and not found.is_over:
            new = Token.new(urlsafe_b64decode(old.id))
            atomic = self._if_it_exists(old, found).delete(self._life(old))
            atomic.check(self._life(old), revision=found.life_revision)
            self._put_life(atomic, new, found.rewritten_life)
            atomic.touch(self._data(new.id), found.idle)
            self._retire(atomic, old.hash)
            if (await atomic.otherwise().commit(timeout=deadline.left())).succeeded:
                return new.text
            # A concurrent refresh may have stored a new end, which the new life record must keep.
            await deadline.back_off()
        return None

    async def destroy(
        self, token: str, *, retire: bool = False, timeout: float | None = None
    ) -> bool:
        """End a session. Return whether it existed.

        With `retire`, `is_retired` recognizes the token. Use it for a log-out that deletes the
        cookie. A store whose headroom is full ends the session without retiring the token.
        """
        parsed, deadline = Token.parse(token), Deadline.of(self._kv, timeout)
        atomic = self._kv.atomic().check(self._life(parsed), exists=True)
        atomic.delete_range(self._prefix(parsed.id))
        if retire:
            self._retire(atomic.use_headroom(), parsed.hash)
        try:
            return (await atomic.otherwise().commit(timeout=timeout)).succeeded
        except QuotaExceeded:
            if not retire:
                raise
        return await self.destroy(token, timeout=deadline.left())

    async def is_retired(self, token: str, *, timeout: float | None = None) -> bool:
        """Whether `create`, `rotate` or `destroy` has retired the token in the last minute.

        The browser may then have a newer cookie, which the response should not delete.
        """
        key = self._retired(Token.parse(token).hash)
        return await self._kv.get(key, type="bytes", timeout=timeout) is not None

    async def destroy_one(self, user: Id, id: str, *, timeout: float | None = None) -> bool:
        """End the session with this `id` if it belongs to the user. Return whether it existed.

        Use it for a page on which users see their sessions. They cannot end those of other users.
        """
        deadline = Deadline.of(self._kv, timeout)
        found = await self._kv.list(
            index=self._index,
            value=self._index_value(user, id),
            keys_only=True,
            timeout=deadline.left(),
        )
        if not found.entries:
            return False
        # The session was the user's during this call, but it may have ended in the meantime.
        destroyed = await (
            self._kv.atomic()
            .check_range(self._lives(id), exists=True)
            .delete_range(self._prefix(id))
            .otherwise()
            .commit(timeout=deadline.left())
        )
        return destroyed.succeeded

    async def destroy_all(
        self, user: Id, *, keep: str | None = None, timeout: float | None = None
    ) -> int:
        """End all sessions of a user. Return their number.

        `keep` is the `id` of a session that stays, for "log out my other devices". If another such
        call has ended it in the last minute, this one ends nothing, so that one session remains.

        This includes all sessions that exist when the call begins, even if their tokens are rotated
        in the meantime. Sessions that are created during the call may stay. `timeout` applies to
        each round trip.
        """
        if keep is not None and len(check_text("keep", keep)) != ID_LENGTH:
            raise InvalidArgument("keep must be the id of a session, not its token or other text")
        destroyed, cursor = 0, None
        while True:
            page = await self._kv.list(
                index=self._index,
                prefix=self._index_value(user, ""),
                limit=MAX_SESSION_PAGE,
                cursor=cursor,
                keys_only=True,
                timeout=timeout,
            )
            if ids := {id_in(life.key) for life in self._lives_in(page)} - {keep or ""}:
                try:
                    destroyed += await self._end_all(ids, keep, timeout, retire=keep is not None)
                except QuotaExceeded:  # The headroom is full too, but a delete needs no space.
                    destroyed += await self._end_all(ids, keep, timeout, retire=False)
            if page.complete:
                AFTER_DESTROY_ALL.get()()  # From now on, the calling request may log in again.
                return destroyed
            cursor = page.cursor

    async def of_user(
        self,
        user: Id,
        *,
        limit: int | None = None,
        cursor: str | EllipsisType | None = ...,
        timeout: float | None = None,
    ) -> SessionPage:
        """Read all sessions of a user, in no particular order.

        With a `limit` (from 1 to MAX_SESSION_PAGE) or a `cursor` (None for the first page), read
        one page. Only the last page is shorter. A session that ends during the call may be missing.
        """
        deadline = Deadline.of(self._kv, timeout)
        limit, cursor, must_be_complete = paging(limit, cursor)
        if limit > MAX_SESSION_PAGE and not must_be_complete:
            raise LimitExceeded(
                f"the limit of a page of sessions is {limit}; at most {MAX_SESSION_PAGE} are "
                "allowed: use the cursor to read more",
                limit="MAX_SESSION_PAGE",
                maximum=MAX_SESSION_PAGE,
                actual=limit,
            )
        sessions: dict[str, Session] = {}  # A rotation can move a session to the next page.
        while True:
            missing = min(limit - len(sessions), MAX_SESSION_PAGE)
            page = await self._page_of(user, missing, cursor, deadline)
            sessions |= {session.id: session for session in page}
            if page.complete or len(sessions) == limit:
                return replace(page, sessions=tuple(sessions.values()))
            cursor = page.cursor

    def __repr__(self) -> str:
        return f"<SessionStore {self._name}>"

    async def _page_of(
        self, user: Id, limit: int, cursor: str | None, deadline: Deadline
    ) -> SessionPage:
        """Read `limit` entries of the index, and return the sessions that have not ended."""
        page = await self._kv.list(
            index=self._index,
            prefix=self._index_value(user, ""),
            limit=limit,
            cursor=cursor,
            type="bytes",
            timeout=deadline.left(),
        )
        if not (lives := self._lives_in(page)):
            return SessionPage((), page.cursor, page.complete)
        atomic = self._kv.atomic()
        for name in (id_in(life.key) for life in lives):
            atomic.get(self._data(name), type="bytes").get(self._end(name), type="bytes")
        read = (await atomic.commit(timeout=deadline.left())).results
        found = (
            session_in(life, data, end, page.at, self._lifetime)
            for life, data, end in zip(lives, read[::2], read[1::2], strict=True)
        )
        return SessionPage(
            tuple(stored.session for stored in found if stored is not None and not stored.is_over),
            page.cursor,
            page.complete,
        )

    async def _change_login(
        self,
        token: str,
        change: Callable[[dict[str, Any]], dict[str, Any] | None],
        user_field: str | None,
        *,
        is_login: bool,
        only_removes: bool,
    ) -> tuple[str, Session] | None:
        """Change the data, the user and the token together, for `request.session`.

        `change` returns the new data, or None to store nothing. Return the new token and the
        session, or None if nothing was stored.
        """
        old, deadline = Token.parse(token), Deadline.of(self._kv, None)
        while (found := await self._read(old, deadline.left())) and not found.is_over:
            if (data := change(dict(found.session.data))) is None:
                break
            had_field = user_in(found.session.data, user_field) is not None
            life = found.life_for(data, user_field, had_field=had_field)
            new, encoded = Token.new(urlsafe_b64decode(old.id)), encode_data(data)
            atomic = self._if_unchanged(old, found).delete(self._life(old))
            atomic.put(self._data(new.id), encoded, ttl=found.idle, type="bytes")
            self._put_life(atomic, new, life)
            if not is_login:
                self._retire(atomic, old.hash)
            if only_removes:
                atomic.use_headroom()
            if (await atomic.otherwise().commit(timeout=deadline.left())).succeeded:
                return new.text, replace(
                    found.session, user=life["user"], data=JSON.decode(encoded)
                )
            await deadline.back_off()
        return None

    async def _follow_user_field(self, token: str, field: str, *, had_field: bool) -> str | None:
        """Give the session the user in this field of its data. Return the user of the session."""
        parsed, deadline = Token.parse(token), Deadline.of(self._kv, None)
        while (found := await self._read(parsed, deadline.left())) and not found.is_over:
            life = found.life_for(found.session.data, field, had_field=had_field)
            user: str | None = life["user"]
            if user == found.session.user:
                return user
            atomic = self._if_unchanged(parsed, found).touch(self._data(parsed.id), found.idle)
            self._put_life(atomic.use_headroom(), parsed, life)
            if (await atomic.otherwise().commit(timeout=deadline.left())).succeeded:
                return user
            await deadline.back_off()
        return None

    async def _end_rotated(self, token: str, *, is_verified: bool) -> bool:
        """End the session whose token a rotation has replaced in the last minute.

        Return whether there was one. With `is_verified`, the caller has just read the session with
        this token, so the session ends whatever has replaced the token.
        """
        parsed = Token.parse(token)
        if not (is_verified or await self._kv.get_value(self._retired(parsed.hash), type="json")):
            return False
        await self._kv.delete_range(self._prefix(parsed.id))
        return True

    async def _end_all(
        self, ids: set[str], keep: str | None, timeout: float | None, *, retire: bool
    ) -> int:
        atomic = self._kv.atomic()
        if keep is not None:
            atomic.check(self._retired(keep), exists=False)
        for name in ids:
            atomic.delete_range(self._prefix(name))
        for name in ids if retire else ():
            self._retire(atomic.use_headroom(), name)
        removed: tuple[int, ...] = (await atomic.otherwise().commit(timeout=timeout)).results
        return sum(count > 0 for count in removed[: len(ids)])

    async def _read(
        self,
        token: Token,
        timeout: float | None,
        consistency: StrongConsistency = "linearizable",
    ) -> Found | None:
        page = await self._kv.list(
            self._prefix(token.id), type="bytes", consistency=consistency, timeout=timeout
        )
        return self._find(token, page)

    async def _update_known(
        self,
        token: Token,
        known: Session,
        change: Callable[[Mapping[str, Any]], Awaitable[bytes]],
        deadline: Deadline,
        *,
        only_removes: bool,
    ) -> Found | None:
        """Write without reading first. Return None if the session has changed or ended."""
        key = self._data(token.id)
        try:
            expected = encode_data(dict(known.data))
        except InvalidArgument, LimitExceeded:  # The caller has changed the object.
            return None
        atomic = self._kv.atomic().use_headroom() if only_removes else self._kv.atomic()
        result = await (
            atomic.check(self._life(token), exists=True)
            .check(key, value=expected, type="bytes")
            .put(key, await change(JSON.decode(expected)), keep_ttl=True, type="bytes")
            .get(self._life(token), type="bytes")
            .get(key, type="bytes")
            .get(self._end(token.id), type="bytes")
            .otherwise()
            .commit(timeout=deadline.left())
        )
        if not result.succeeded:
            return None
        _, life, data, end = result.results
        return session_in(life, data, end, result.at, self._lifetime)

    def _lives_in(self, page: Page[Any]) -> list[Entry[Any]]:
        """The entries of a page of the index, without keys that belong to no session."""
        lives = []
        for entry in page:
            if entry.key.startswith(f"{self._name}:") and entry.key.count(":") > 1:
                lives.append(entry)
            else:
                log_invalid(entry.key)
        return lives

    def _find(self, token: Token, page: Page[Any]) -> Found | None:
        """The session with this token, from the records with its id."""
        records = {entry.key: entry for entry in page}
        return session_in(
            records.get(self._life(token)),
            records.get(self._data(token.id)),
            records.get(self._end(token.id)),
            page.at,
            self._lifetime,
            is_due=self._refreshed(token.id) not in records,
        )

    def _if_it_exists(self, token: Token, found: Found) -> Atomic:
        """A transaction that has an effect only if the session still exists and has this token."""
        atomic = self._kv.atomic().check(self._life(token), exists=True)
        return atomic.check(self._end(token.id), exists=True) if found.end else atomic

    def _if_unchanged(self, token: Token, found: Found) -> Atomic:
        atomic = self._if_it_exists(token, found)
        atomic.check(self._life(token), revision=found.life_revision)
        return atomic.check(self._data(token.id), revision=found.data_revision)

    def _put_session(
        self, atomic: Atomic, token: Token, user: str | None, data: bytes, idle_ms: int
    ) -> None:
        life = {"user": user, "idle_ms": idle_ms, "ends": self._lifetime is not None}
        self._put_life(atomic, token, life)
        atomic.put(self._data(token.id), data, ttl=to_seconds(idle_ms), type="bytes")
        if self._lifetime is not None:
            atomic.put(self._end(token.id), True, ttl=self._lifetime, type="json")

    def _retire(self, atomic: Atomic, hash: str, *, by_login: bool = False) -> None:
        atomic.put(self._retired(hash), not by_login, ttl=RETIRED_SECONDS, type="json")

    def _put_life(self, atomic: Atomic, token: Token, life: Mapping[str, Any]) -> None:
        user, idle = life["user"], to_seconds(life["idle_ms"])
        entries = [] if user is None else [self._index_entry(user, token.id)]
        atomic.put(self._life(token), life, ttl=idle, index_entries=entries, type="json")
        self._put_refreshed(atomic, token, idle)

    def _put_refreshed(self, atomic: Atomic, token: Token, idle: float) -> None:
        pause = max(idle * REFRESH_FRACTION, 0.001)
        atomic.put(self._refreshed(token.id), True, ttl=pause, type="json")

    def _prefix(self, id: str) -> str:
        return f"{self._name}:{id}:"

    def _data(self, id: str) -> str:
        return f"{self._name}:{id}:data"

    def _end(self, id: str) -> str:
        return f"{self._name}:{id}:end"

    def _lives(self, id: str) -> str:
        return f"{self._name}:{id}:life:"

    def _life(self, token: Token) -> str:
        return self._lives(token.id) + token.hash

    def _refreshed(self, id: str) -> str:
        return f"{self._name}:{id}:refreshed"

    def _retired(self, hash: str) -> str:
        return f"{self._name}:retired:{hash}"

    def _index_value(self, user: Id, id: str) -> str:
        return f"{keys.escape(check_id('the user', user))}:{id}"

    def _index_entry(self, user: Id, id: str) -> IndexEntry:
        return IndexEntry(self._index, self._index_value(user, id))
