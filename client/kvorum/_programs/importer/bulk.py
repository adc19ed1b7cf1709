"""Reads records from files and pipes, and writes them in bulk.

Rules of this module:

- Records with the same key are written in their original order.
- The state of a stream is written after its entries, so that its expiry deletes all of them.
- The number of records in memory is limited.
- A record is reported as acknowledged only after it was written.
- After an error, the chunks that were already sent are still reported.
"""

import asyncio
import contextlib
import dataclasses
import math
import pickle
import threading
import time
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Callable,
    Iterable,
    Iterator,
)
from itertools import starmap
from operator import attrgetter
from tempfile import SpooledTemporaryFile
from typing import IO, BinaryIO, Final

from kvorum._programs.importer.record_writer import CHUNK_RECORDS, Put, RecordWriter
from kvorum._programs.json_lines.records import Record
from kvorum.errors import InvalidArgument, KvorumError, UniqueViolation
from kvorum.patterns.batch import CHUNK_BYTES

BLOCK_BYTES: Final = 64 * 1024
READ_AHEAD_BLOCKS: Final = 4
HELD_BYTES: Final = 4 * 1024 * 1024
"""The maximum memory of `HeldRecords`."""
RECORD_BYTES: Final = 300
"""The approximate memory overhead of a record in Python, in addition to its key and value."""

_fields_of: Final = attrgetter(*(field.name for field in dataclasses.fields(Record)))
"""Tuples are pickled several times as fast as dataclasses."""


def raise_first_error(puts: Iterable[Put]) -> None:
    for put in puts:
        if isinstance(put.error, UniqueViolation):  # It names only the key of the other record.
            raise InvalidArgument(f"{put.record.key!r} was not written: {put.error}")
        if put.error is not None:
            raise put.error


async def write_chunks(  # noqa: PLR0915 - its steps share the chunks
    writer: RecordWriter,
    records: AsyncIterable[Record],
    in_flight: int,
    report: Callable[[list[Put]], None],
) -> None:
    """Write all records, with at most `in_flight` concurrent chunks. Report the chunks in order.

    An error of `records` is raised after all previous records were written. An error of the writer
    or of `report` is raised when the chunks in flight have ended.
    """
    running: dict[asyncio.Task[None], dict[str, Put]] = {}
    chunk: dict[str, Put] = {}
    size, failure = 0, None
    refusals: list[KvorumError] = []

    async def write(puts: list[Put], before: list[asyncio.Task[None]]) -> None:
        if before and any(put.record.ttl and put.record.is_stream_state for put in puts):
            await asyncio.wait(before)
        with _collecting(refusals):
            await writer.write(puts)
        if before:
            await asyncio.wait(before)
        with _collecting(refusals):
            report(puts)
        if refusals and asyncio.current_task() is next(reversed(running)):
            raise refusals[0]

    def on_end(task: asyncio.Task[None]) -> None:
        del running[task]
        if not (running or task.cancelled() or task.exception()):
            send()  # A slow source must not delay the records that it has given.

    def send() -> None:
        nonlocal chunk, size
        if chunk and not refusals:
            task = tasks.create_task(write(list(chunk.values()), list(running)))
            running[task] = chunk
            task.add_done_callback(on_end)
        chunk, size = {}, 0

    async def send_when_there_is_room() -> None:
        while len(running) >= in_flight:
            await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
        send()
        await asyncio.sleep(0)

    try:
        async with asyncio.TaskGroup() as tasks:
            try:
                async for record in records:
                    key, added = record.key, _size_in_transaction(record)
                    if key in chunk or len(chunk) == CHUNK_RECORDS or size + added > CHUNK_BYTES:
                        await send_when_there_is_room()
                    if earlier := [task for task, other in running.items() if key in other]:
                        await asyncio.wait(earlier)
                    chunk[key], size = Put(record), size + added
                    if not running:
                        send()
            except asyncio.CancelledError:
                chunk = {}  # Otherwise, the last running chunk would send it.
                raise
            except Exception as error:  # noqa: BLE001 - raised after the earlier records
                failure = error
            await send_when_there_is_room()
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None
    if failure is not None:
        raise failure


@contextlib.contextmanager
def _collecting(errors: list[KvorumError]) -> Iterator[None]:
    try:
        yield
    except KvorumError as error:
        errors.append(error)


def _size_in_transaction(record: Record) -> int:
    entries = sum(len(entry.index) + len(entry.value) for entry in record.index_entries)
    return len(record.key) + len(record.value) + len(record.metadata) + entries


class HeldRecords:
    """Keeps records until all are checked. They can be read many times, but not concurrently."""

    def __init__(self, file: IO[bytes]) -> None:
        self.count = 0
        self._file = file
        self._blocks = 0

    async def fill(self, records: AsyncIterator[Record], seconds: float = math.inf) -> bool:
        """Take records for up to `seconds`. Returns whether these were all of them."""
        block: list[Record] = []
        size, deadline, is_all = 0, time.monotonic() + seconds, True
        async for record in records:
            block.append(record)
            size += size_of(record)
            if size >= BLOCK_BYTES:
                self._append(block)
                block, size = [], 0
            if time.monotonic() >= deadline:
                is_all = False
                break
        self._append(block)
        return is_all

    def _append(self, block: list[Record]) -> None:
        self._file.write(pickle.dumps(list(map(_fields_of, block))))
        self._blocks += 1
        self.count += len(block)

    def __iter__(self) -> Iterator[Record]:
        self._file.seek(0)
        for _ in range(self._blocks):
            block = pickle.load(self._file)  # noqa: S301 - only `_append` writes the file
            yield from starmap(Record, block)


@contextlib.contextmanager
def holding() -> Iterator[HeldRecords]:
    """Provide room for any number of records. Above HELD_BYTES, they are in a temporary file."""
    with SpooledTemporaryFile(HELD_BYTES) as file:
        yield HeldRecords(file)


def size_of(record: Record) -> int:
    """Return the approximate memory that a record needs."""
    return RECORD_BYTES + len(record.key) + len(record.value)


async def read_ahead(records: Iterable[Record], source: BinaryIO) -> AsyncGenerator[Record]:
    """Read records in a daemon thread, which reads ahead by a limited amount and closes the source.

    Because a thread reads the source, a pipe without data blocks neither the responses of the store
    nor Ctrl-C.
    """
    loop = asyncio.get_running_loop()
    blocks: asyncio.Queue[list[Record] | Exception | None] = asyncio.Queue()
    room = threading.Semaphore(READ_AHEAD_BLOCKS)
    abandoned = threading.Event()

    def hand_over(block: list[Record] | Exception | None) -> None:
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            loop.call_soon_threadsafe(blocks.put_nowait, block)

    def read() -> None:
        with source:
            try:
                for block in _in_blocks(records):
                    room.acquire()
                    if abandoned.is_set():
                        return
                    hand_over(block)
            except Exception as error:  # noqa: BLE001 - raised where the records are awaited
                hand_over(error)
            else:
                hand_over(None)

    threading.Thread(target=read, daemon=True, name="read-records").start()
    try:
        while (block := await blocks.get()) is not None:
            if isinstance(block, Exception):
                raise block
            room.release()
            for record in block:
                yield record
    finally:
        abandoned.set()
        room.release()


def _in_blocks(records: Iterable[Record]) -> Iterator[list[Record]]:
    """Group records into blocks of BLOCK_BYTES. Yields the records that precede an error."""
    block, size = [], 0
    try:
        for record in records:
            block.append(record)
            size += size_of(record)
            if size >= BLOCK_BYTES:
                yield block
                block, size = [], 0
    except InvalidArgument:
        yield block  # the records before the error
        raise
    yield block
