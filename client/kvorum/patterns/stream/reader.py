"""`StreamReader`: returns the entries of a stream, and keeps its position.

Waiting and taking are separate steps, and a thread takes an entry itself. If it got the entry from
the event loop, a signal handler could interrupt it after the position has moved.
"""

import math
from asyncio import CancelledError
from copy import copy
from traceback import clear_frames
from typing import Self

from kvorum.codecs import Codec
from kvorum.errors import InvalidArgument, StreamEnded, StreamNotFound
from kvorum.patterns.stream.cursor import Cursor
from kvorum.patterns.stream.entries import StreamEntry, entry_of


class StreamReader[T]:
    """Returns the stored entries of a stream, and then each new one. `Stream.read` creates it.

        async with chat.read(from_end=True) as reader:
            async for entry in reader: ...

    A loop waits without a limit, and finishes when a writer has ended the stream. `next` has a
    timeout. The reader keeps its position: after a timeout, a cancellation, the exception of a
    signal handler or an outage of the store, the next call continues with the next entry.

    These errors follow the last entry, and each further call raises them again:

    - `StreamFailed` if the writer has failed or died.
    - `StreamGap` if the next entries are gone, or if the ID `after` is not of this stream.
    - `StreamNotFound` if the reader has `must_exist`, and the stream does not exist any more.
    - `Closed` if the reader was closed.

    Only one caller at a time may wait. A reader stays open until its end, until it is closed, or
    until the program no longer refers to it.
    """

    def __init__(self, cursor: Cursor, codec: Codec[T]) -> None:
        self._cursor, self._codec = cursor, codec

    async def begin(self) -> None:
        """Begin the reader. With `from_end`, it gets all entries that are appended from now on.

        `async with` and the first wait for an entry also begin it. With `must_exist`, this raises
        `StreamNotFound` if the stream does not exist.
        """
        await self._cursor.begin()
        if isinstance(self._cursor.end, StreamNotFound) and not self._cursor.records:
            raise copy(self._cursor.end)

    async def next(self, timeout: float | None = None) -> StreamEntry[T] | None:
        """Return the next entry, or None if there is none within `timeout` seconds.

        After the last entry of a stream that its writer has ended, this raises `StreamEnded`.

        The timeout limits the wait for new entries. Stored entries are returned even with 0, and
        reading them can take as long as any other call of the store.
        """
        if self._must_fetch(timeout):
            await self._cursor.fetch(timeout)
        return self._take()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> StreamEntry[T]:
        if self._must_fetch(None):
            try:
                await self._cursor.fetch(None)
            except CancelledError as error:
                # Web frameworks keep this error in a cycle. Its frames would keep the watch of a
                # cancelled loop open until the next garbage collection.
                clear_frames(error.__traceback__)
                del self
                raise
        return self._take_in_loop(StopAsyncIteration)

    async def close(self) -> None:
        """End the reader and its watch. Further calls do nothing."""
        await self._cursor.close()

    aclose = close  # for contextlib.aclosing

    async def __aenter__(self) -> Self:
        await self.begin()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _must_fetch(self, timeout: object) -> bool:
        """A negative timeout counts as 0, so that a caller can pass the time until a deadline."""
        if timeout is not None and (
            isinstance(timeout, bool) or not isinstance(timeout, int | float) or math.isnan(timeout)
        ):
            raise InvalidArgument(f"timeout must be a number of seconds or None, not {timeout!r}")
        return not self._cursor.records and self._cursor.end is None

    async def _fetch_ahead(self, timeout: float | None) -> None:
        await self._cursor.fetch(timeout, ahead=True)

    def _take(self) -> StreamEntry[T] | None:
        end, records = self._cursor.end, self._cursor.records  # The end is set after the records.
        if not records:
            if end is not None:
                raise copy(end)  # A stored traceback would refer to the reader.
            return None
        entry = entry_of(*records[0], self._codec)
        del records[0]  # Not `popleft`, because Python runs signal handlers after a call.
        return entry

    def _take_in_loop(self, stop: type[Exception]) -> StreamEntry[T]:
        try:
            entry = self._take()
        except StreamEnded:
            raise stop from None
        assert entry is not None  # noqa: S101 - a fetch without a timeout has preceded
        return entry
