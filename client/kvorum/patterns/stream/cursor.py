"""Fetches the records of a stream in their order, for a `StreamReader`.

A cursor takes these steps:

    look up    reads the state, and with it the numbers of the stored entries and a revision
    list       reads the stored entries at that revision, page by page
    watch      gets the later entries, until the record `owner` of a writer disappears
    conclude   reads the state at the revision of that change: the stream has ended or failed

Rules of this file:

- The cursor changes only between two awaits, so a cancelled step can be repeated. A generator
  would end instead.
- If the history ends before the cursor has caught up, it looks up the stream again. The record at
  its position proves that this is still the same stream.
- Each list of entries has the bounds of the state. Otherwise the node would pass the tombstones of
  all trimmed entries.
"""

import asyncio
from collections import deque
from enum import Enum, auto
from typing import Final, assert_never

from kvorum import UpTo
from kvorum.entry import Entry
from kvorum.errors import (
    Closed,
    Compacted,
    KvorumError,
    StreamEnded,
    StreamFailed,
    StreamGap,
    StreamNotFound,
)
from kvorum.kv import KV
from kvorum.patterns.stream.layout import (
    OWNER,
    STATE,
    Position,
    entry_key,
    fields_of,
    number_of,
    numbers_of,
    prefix_of,
    read_state,
)
from kvorum.toolkit import ProcessStamp
from kvorum.watching import Change, Watch

_PAGE_ENTRIES: Final = 1_000


class _Step(Enum):
    LOOK_UP = auto()
    LIST = auto()
    WATCH = auto()
    CONCLUDE = auto()


class Cursor:
    """The position in a stream, and the records that a reader has not taken yet."""

    def __init__(
        self, kv: KV, name: str, after: str | None, *, from_end: bool, must_exist: bool
    ) -> None:
        self.records: deque[tuple[Entry[bytes], Position]] = deque()
        self.end: KvorumError | None = None
        """What follows the records, if no further one does. `StreamEnded` is the regular end."""
        self._kv, self._name, self._prefix = kv, name, prefix_of(name)
        self._from_end, self._must_exist = from_end and not after, must_exist
        self._position = Position.parse(after) if after else None  # An empty header means no ID.
        """The position of the last fetched record."""
        self._step = _Step.LOOK_UP
        self._revision = 0
        """The revision of the lists, after which the watch begins. Later, that of the end."""
        self._unlisted = range(0)
        self._status = "open"
        """As in `StreamInfo`, at the revision that the cursor has reached."""
        self._was_empty = False
        """Whether the cursor has found no entry, so that the next one must have the number 1."""
        self._watch: Watch[bytes] | None = None
        self._process: ProcessStamp | None = None
        self._turn = asyncio.Lock()
        """An interrupted thread can call again before its cancelled call has ended."""
        if after and self._position is None:
            self.end = self._gap(f"has no entry with the ID {after!r:.60}")

    async def begin(self) -> None:
        """Look up the stream, unless this was done before."""
        self._check_process()
        async with self._turn:
            while self._step is _Step.LOOK_UP and self.end is None:
                await self._advance(None)

    async def fetch(self, seconds: float | None, *, ahead: bool = False) -> None:
        """Return when there is a record or an end, or if the watch reports none in this time.

        With `ahead`, also fetch the further records that have arrived already.
        """
        self._check_process()
        now = asyncio.get_running_loop().time
        deadline = None if seconds is None else now() + seconds
        async with self._turn:
            while not self.records and self.end is None:
                if not await self._advance(None if deadline is None else deadline - now()):
                    return
            while ahead and self._watch and len(self.records) < _PAGE_ENTRIES:
                if self.end is not None or not await self._advance(0):
                    return

    async def close(self) -> None:
        self.end = Closed(f"this reader of the stream {self._name!r:.80} is closed")
        self.records = deque()  # Another thread may be taking from the old one.
        await self._close_watch()

    def _check_process(self) -> None:
        if self._process is None:
            self._process = ProcessStamp()
        elif self._process.is_inherited():  # Its watch belongs to the event loop of the parent.
            raise Closed("this reader was begun before a fork: begin a new one in this process")

    async def _advance(self, seconds: float | None) -> bool:
        """Take one step. Returns False if the watch has reported nothing in this time."""
        records = self.records
        try:
            match self._step:
                case _Step.LOOK_UP:
                    await self._look_up()
                case _Step.LIST:
                    await self._list(records)
                case _Step.WATCH:
                    return await self._receive(records, seconds)
                case _Step.CONCLUDE:
                    await self._conclude()
                case unexpected:
                    assert_never(unexpected)
        except (StreamEnded, StreamFailed, StreamGap, StreamNotFound) as error:
            self.end = self.end or error.with_traceback(None)
            await self._close_watch()
        except KvorumError as error:
            self._step = _Step.LOOK_UP
            await self._close_watch()
            if not isinstance(error, Compacted):
                raise
        return True

    async def _look_up(self) -> None:
        state, status, revision = await read_state(self._kv, self._prefix)
        if state is None:
            if self._must_exist:
                raise self._not_found()
            if (after := self._position) is not None:
                raise self._gap(f"has expired or was deleted, so it cannot continue after {after}")
            numbers = range(0)
        elif not self._from_end:
            numbers = self._numbers_to_list(state)
        elif numbers := numbers_of(state)[-1:]:
            key = entry_key(self._prefix, numbers.start)
            if (last := await self._kv.get(key, revision=revision, type="bytes")) is None:
                raise self._lost(numbers.start, status)
            self._position, numbers = Position.of_record(last, numbers.start), range(0)
        self._from_end, self._was_empty = False, self._was_empty or not numbers
        self._step, self._unlisted = _Step.LIST, numbers
        self._status, self._revision = status, revision

    def _numbers_to_list(self, state: Entry[bytes]) -> range:
        """Return the numbers from the position on, or raise `StreamGap`."""
        numbers, after = numbers_of(state), self._position
        if after is None:
            if self._was_empty and numbers.start > 1:
                raise self._gap("no longer has its first entries, because of max_length")
            return numbers
        if after.number < numbers.start - 1 and after.revision >= state.created_revision:
            raise self._gap(f"no longer has the entries after {after}, because of max_length")
        is_trimmed = after.number == numbers.start - 1
        if not (
            after.number in numbers
            or (is_trimmed and state.created_revision <= after.revision <= state.revision)
        ):
            raise self._foreign()
        return range(max(after.number, numbers.start), numbers.stop)

    async def _list(self, records: deque[tuple[Entry[bytes], Position]]) -> None:
        if not (numbers := self._unlisted):
            self._check_status()
            self._step = _Step.WATCH
            return
        page = await self._kv.list(
            start=entry_key(self._prefix, numbers.start),
            end=entry_key(self._prefix, numbers.stop),
            limit=UpTo(_PAGE_ENTRIES),
            revision=self._revision,
            type="bytes",
        )
        if not page:
            raise self._lost(numbers.start, self._status)
        for number, record in enumerate(page, numbers.start):
            if number_of(record.key) != number:
                raise self._lost(number, self._status)
            position = Position.of_record(record, number)
            if self._position is None or number != self._position.number:
                records.append((record, position))
                self._position = position
            elif position != self._position:
                raise self._foreign()
        self._unlisted = numbers[len(page) :]

    async def _receive(
        self, records: deque[tuple[Entry[bytes], Position]], seconds: float | None
    ) -> bool:
        if (watch := self._watch) is None:
            # Each append changes the state, so only a cursor that needs it watches the state.
            end = self._prefix + (STATE if self._must_exist else OWNER) + "\0"
            watch = self._watch = self._kv.watch(
                start=self._prefix, end=end, since=self._revision, type="bytes"
            )
        change = await (anext(watch) if seconds is None else watch.next(seconds))
        if change is None:
            return False
        if change.entry is not None and (number := number_of(change.key)):
            self._position = Position.of_record(change.entry, number)
            records.append((change.entry, self._position))
        else:
            self._notice(change)
        return True

    def _notice(self, change: Change[bytes]) -> None:
        """Handle a change that adds no entry."""
        name = change.key.removeprefix(self._prefix)
        if change.entry is not None:
            self._status = "writing" if name == OWNER else self._status
        elif name in (OWNER, STATE) and self._status == "writing":
            self._step, self._revision = _Step.CONCLUDE, change.revision
        elif name == STATE:
            raise self._not_found()

    async def _conclude(self) -> None:
        state = await self._kv.get(self._prefix + STATE, revision=self._revision, type="bytes")
        has_ended = state is not None and fields_of(state)["status"] == "ended"
        self._status = "ended" if has_ended else "failed"
        self._check_status()

    def _check_status(self) -> None:
        if self._status == "ended":
            raise StreamEnded(f"the stream {self._name!r:.80} has ended, and has no further entry")
        if self._status == "failed":
            raise self._failed()

    async def _close_watch(self) -> None:
        watch, self._watch = self._watch, None
        if watch is not None and not (self._process and self._process.is_inherited()):
            await watch.close()

    def _failed(self) -> StreamFailed:
        return StreamFailed(
            f"the writer of the stream {self._name!r:.80} has failed before its end"
        )

    def _not_found(self) -> StreamNotFound:
        return StreamNotFound(f"the stream {self._name!r:.80} does not exist, or has expired")

    def _lost(self, number: int, status: str) -> KvorumError:
        """The next writer deletes the entries of a long failed stream in several steps."""
        return self._failed() if status == "failed" else self._gap(f"has lost its entry {number}")

    def _foreign(self) -> StreamGap:
        return self._gap(
            f"has no entry {self._position}: this ID is of an earlier or another stream"
        )

    def _gap(self, what: str) -> StreamGap:
        return StreamGap(f"the stream {self._name!r:.80} {what}")
