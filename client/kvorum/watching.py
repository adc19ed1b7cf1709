"""Watches: every change of some keys, in order and without gaps.

All times are log times of the store, as datetimes in UTC.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Final, Literal, Self, cast

from kvorum._base.threads.clean_up import clean_up
from kvorum._transport.backend import Feed
from kvorum.codecs import Codec, decode_entry, decode_key
from kvorum.entry import Entry, instant
from kvorum.errors import InvalidArgument, KvorumError
from kvorum.limits import KIB, MAX_INTEGER
from kvorumpb.v1 import watch_pb2
from kvorumpb.v1.command_pb2 import Record

_READ_AHEAD_BYTES: Final = 64 * KIB
_NO_CHANGES: Final = watch_pb2.Changes()

ChangeKind = Literal["put", "delete", "expire"]

_KINDS: Final[dict[int, ChangeKind]] = {
    watch_pb2.Change.PUT: "put",
    watch_pb2.Change.DELETE: "delete",
    watch_pb2.Change.EXPIRE: "expire",
}


@dataclass(frozen=True, slots=True)
class Change[T]:
    """A change of one key."""

    kind: ChangeKind
    """What happened. The kind is "expire" if the TTL or the lease of the record has run out."""

    key: str

    entry: Entry[T] | None
    """The new entry; None if the key was deleted or has expired. Its value is None with
    `keys_only`. `expires_at` can be newer than the change: `touch` changes it, but is not reported
    itself."""

    previous: Entry[T] | None
    """The entry before the change, if the watch has `previous` and the key existed."""

    revision: int
    """The revision of the change. More changes of the same revision can follow. To continue a watch
    later, use `Watch.revision`, which changes only after all changes of a revision."""

    at: datetime
    """The log time of the change."""


@dataclass(frozen=True, slots=True)
class Changes[T]:
    """All changes of one revision to the watched keys."""

    revision: int

    at: datetime
    """The log time of the revision."""

    changes: tuple[Change[T], ...]

    def __iter__(self) -> Iterator[Change[T]]:
        return iter(self.changes)

    def __len__(self) -> int:
        return len(self.changes)


class Watch[T]:
    """Reports the changes of some keys. `KV.watch` creates it.

        async with kv.watch("user:") as watch:
            async for change in watch: ...

    If a node or a connection fails, the watch continues at another node. It reports every change
    exactly once. A loop waits for the next change without a limit, and `next` has a timeout.
    The watch raises:

    - `Compacted` if the next changes are no longer in the history, because the caller was too slow
      or `since` is too old, or the cluster was restored, created again, or has returned to older
      copies of its volumes. Read the current data, and start a new watch at its revision.
    - `FutureRevision` if the store has not reached `since`.
    - `DecodeError` if the value of a change is not of the `type`. The watch then continues with the
      next change.
    - `Closed` if the watch or the store was closed.

    Only one task at a time may wait for the next change. A watch stays open until it or the store
    is closed, or until the program no longer refers to it. The watches of a store share a stream,
    and one that is not read delays no other.
    """

    def __init__(
        self, feed: Feed, *, codec: Codec[Any], keys_only: bool = False, since: int | None = None
    ) -> None:
        self._feed = feed
        self._codec = codec
        self._keys_only = keys_only
        self._revision = since
        self._received: deque[watch_pb2.Changes | watch_pb2.Progress] = deque()
        """What was taken from the feed, and follows after `_coming`."""
        self._coming: deque[watch_pb2.Change] = deque()
        """The changes of one revision that the caller has not received yet."""
        self._coming_from = _NO_CHANGES
        self._wants_progress = False

    @property
    def revision(self) -> int | None:
        """The last revision that was reported completely. Pass it as `since` to continue there.

        It also advances if the watched keys have not changed. It is None if the watch has not begun
        and has no `since`.
        """
        revision, (after, until) = self._revision, self._feed.quiet
        return until if revision is not None and after <= revision < until else revision

    async def begin(self) -> int:
        """Begin the watch, and return the revision after which it reports all changes.

        `async with` and the first wait for a change also begin it. Raises `NoNodeReachable` or
        `DeadlineExceeded` if the watch cannot begin within the timeout.
        """
        revision = await self._feed.begin()
        if self._revision is None:
            self._revision = revision
        return revision

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change[T]:
        return await self._next(self._take_change)

    async def next(self, timeout: float | None = None) -> Change[T] | None:
        """Return the next change, or None if there is none within `timeout` seconds.

        The watch continues after a timeout, and loses no change. With 0, this only returns a change
        that has arrived already. The time counts after the watch has begun. None does not mean that
        nothing has changed: a change may be on its way, or the watch may be reconnecting.
        """
        _check_wait(timeout)
        if not self._has_change():
            await self._wait_for_change(timeout)
        return self._take_change()

    def revisions(self, *, progress: bool = False) -> AsyncIterator[Changes[T]]:
        """Iterate over the same changes, with all changes of one revision together.

        With `progress`, the iterator also returns empty `Changes`, if nothing has changed up to
        their revision: once per `progress_interval`, after `request_progress`, and after a
        compaction. A node that has lost the leader sends none. A caller that is busy meanwhile may
        get only the newest report, or the next changes instead.
        """
        return _Revisions(partial(self._next, partial(self._take_changes, progress)))

    async def request_progress(self, revision: int | None = None) -> int:
        """Ask the watch to report when it has reached a revision, and return this revision.

        The default is the newest revision of the store. `revisions(progress=True)` then returns
        `Changes` with this revision or a later one, without waiting for `progress_interval`.
        Another task may be waiting for changes meanwhile.
        """
        if revision is not None and not (type(revision) is int and 0 <= revision <= MAX_INTEGER):
            raise InvalidArgument(f"a revision must be an int from 0, not {revision!r}")
        await self.begin()
        return await self._feed.request_progress(revision)

    async def close(self) -> None:
        """End the watch. Further calls do nothing."""
        self._received = deque()  # Another thread may be taking from the old one.
        await clean_up(self._feed.close())

    async def __aenter__(self) -> Self:
        try:
            await self.begin()
        except asyncio.CancelledError:  # The node may have begun the watch already.
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _next[R](self, take: Callable[[], R | None]) -> R:
        while (taken := take()) is None:
            await self._receive()
        return taken

    async def _receive(self) -> None:
        await self.begin()
        self._received.append(await self._feed.next(progress=self._wants_progress))

    async def _receive_all(self) -> None:
        """Wait for the next revision. If the caller lags, take all that have arrived."""
        waited = asyncio.Event()
        asyncio.get_running_loop().call_soon(waited.set)
        await self._receive()
        if waited.is_set():  # Usually nothing else has arrived, and looking for it takes time.
            return
        size_bytes = 0
        with suppress(TimeoutError, KvorumError):  # The feed raises its error again later.
            async with asyncio.timeout(0):
                while size_bytes < _READ_AHEAD_BYTES:
                    heard = await self._feed.next(progress=self._wants_progress)
                    self._received.append(heard)
                    size_bytes += heard.ByteSize()

    async def _wait_for_change(self, seconds: float | None) -> None:
        """Return when a change was received, or after this time."""
        await self.begin()
        waiting = asyncio.timeout(seconds)
        try:
            async with waiting:
                while not self._has_change():
                    await self._receive_all()
        except TimeoutError:
            if not waiting.expired():
                raise
            # The time may have been too short to fetch a change from another thread.
            for _ in range(await self._feed.count_arrived()):
                if not self._has_change():
                    await self._receive()

    def _has_change(self) -> bool:
        self._advance()
        return bool(self._coming)

    def _take_change(self) -> Change[T] | None:
        """Return the next change if it was received already. Needs no event loop."""
        if not self._has_change():
            return None
        change = self._coming.popleft()
        if not self._coming:
            self._revision = self._coming_from.revision
        try:
            return self._decode(change)
        finally:
            self._forget_message()

    def _take_changes(self, progress: bool) -> Changes[T] | None:
        """Like `_take_change`, for all changes of a revision."""
        self._wants_progress = progress
        if (mark := self._advance(to_progress=progress)) is not None:
            return Changes(revision=mark.revision, at=instant(mark.log_time_ms), changes=())
        if not self._coming:
            return None
        coming = tuple(self._coming)
        self._coming.clear()
        self._revision = self._coming_from.revision
        try:
            return Changes(
                revision=self._coming_from.revision,
                at=instant(self._coming_from.log_time_ms),
                changes=tuple(map(self._decode, coming)),
            )
        finally:
            self._forget_message()

    def _forget_message(self) -> None:
        """An idle watch must not keep the values of its last changes."""
        if not self._coming:
            self._coming_from = _NO_CHANGES

    def _advance(self, *, to_progress: bool = False) -> watch_pb2.Progress | None:
        """Go to the next received changes. With `to_progress`, stop at a report and return it."""
        received = self._received
        while received and not self._coming:
            heard = received.popleft()
            if not isinstance(heard, watch_pb2.Progress):
                self._coming_from = heard
                self._coming.extend(heard.changes)
                continue
            self._revision = max(heard.revision, self._revision or 0)
            if to_progress:
                return heard
        return None

    def _decode(self, change: watch_pb2.Change) -> Change[T]:
        coming_from = self._coming_from
        return Change(
            kind=_KINDS[change.kind],
            key=decode_key(change.key),
            entry=self._entry(change.record) if change.HasField("record") else None,
            previous=self._entry(change.previous) if change.HasField("previous") else None,
            revision=coming_from.revision,
            at=instant(coming_from.log_time_ms),
        )

    def _entry(self, record: Record) -> Entry[T]:
        return decode_entry(record, self._codec, keys_only=self._keys_only)


def _check_wait(timeout: object) -> None:
    """A negative timeout counts as 0, so that a caller can pass the time until a deadline."""
    if timeout is None:
        return
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or math.isnan(timeout):
        raise InvalidArgument(f"timeout must be a number of seconds or None, not {timeout!r}")


class _Revisions[T]:
    """An iterator instead of a generator, because a generator ends when its caller is cancelled."""

    def __init__(self, wait: Callable[[], Coroutine[Any, Any, Changes[T]]]) -> None:
        self._wait = wait

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Changes[T]:
        return await self._wait()


class SyncWatch[T]:
    """`Watch` for threads. `SyncKV.watch` creates it. Only one thread at a time may wait."""

    def __init__(self, watch: Watch[T], call: Callable[[Coroutine[Any, Any, Any]], Any], /) -> None:
        self._watch = watch
        self._call = call

    @property
    def revision(self) -> int | None:
        """Like `Watch.revision`."""
        return self._watch.revision

    def begin(self) -> int:
        """Like `Watch.begin`."""
        return cast("int", self._call(self._watch.begin()))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change[T]:
        return self._next(self._watch._take_change)  # noqa: SLF001 - its counterpart

    def next(self, timeout: float | None = None) -> Change[T] | None:
        """Like `Watch.next`."""
        _check_wait(timeout)
        if not self._watch._has_change():  # noqa: SLF001 - its counterpart
            self._call(self._watch._wait_for_change(timeout))  # noqa: SLF001 - as above
        return self._watch._take_change()  # noqa: SLF001 - as above

    def revisions(self, *, progress: bool = False) -> Iterator[Changes[T]]:
        """Like `Watch.revisions`."""
        take = partial(self._watch._take_changes, progress)  # noqa: SLF001 - its counterpart
        while True:
            yield self._next(take)

    def request_progress(self, revision: int | None = None) -> int:
        """Like `Watch.request_progress`."""
        return cast("int", self._call(self._watch.request_progress(revision)))

    def close(self) -> None:
        """Like `Watch.close`."""
        self._call(self._watch.close())

    def __enter__(self) -> Self:
        self.begin()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _next[R](self, take: Callable[[], R | None]) -> R:
        """Switch to the thread of the store only if no received change is left."""
        while (taken := take()) is None:
            self._call(self._watch._receive_all())  # noqa: SLF001 - its counterpart
        return taken
