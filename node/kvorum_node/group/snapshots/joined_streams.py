"""Joins the streams of one transfer, so that the reader of its chunks notices no interruption."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Self

from kvorum_node.background import cancel_tasks
from kvorum_node.group.snapshots.stream import Chunk, SnapshotFailed


class JoinedStreams:
    """The chunks of consecutive streams. Their checksums show whether they fit together."""

    def __init__(self, wait_seconds: float, stalled_seconds: float) -> None:
        """The reader gets SnapshotFailed if no chunk arrives for `wait_seconds`.

        A stream ends if the reader takes no chunk for `stalled_seconds`.
        """
        self.offset = 0
        """The size of all data that the reader has taken, or that is in the queue."""
        self.is_complete = False
        """Whether this includes the last chunk."""
        self._stalled_seconds = stalled_seconds
        self._wait_seconds = wait_seconds
        self._queue = asyncio.Queue[Chunk](maxsize=1)
        self._copying: asyncio.Task[None] | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Chunk:
        try:
            async with asyncio.timeout(self._wait_seconds):
                return await self._queue.get()
        except TimeoutError:
            raise SnapshotFailed(f"nothing has arrived for {self._wait_seconds:g} s") from None

    async def append(self, chunks: AsyncIterator[Chunk], reader: asyncio.Task[None]) -> None:
        """Pass on chunks until the reader or the stream ends, or another stream begins."""
        if self._copying is not None:
            self._copying.cancel()  # the sender can notice a broken connection before this node
        copying = self._copying = asyncio.create_task(self._copy(chunks))
        try:
            await asyncio.wait((copying, reader), return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_tasks(copying)
        if not copying.cancelled():
            copying.result()

    async def _copy(self, chunks: AsyncIterator[Chunk]) -> None:
        with suppress(TimeoutError):
            async for chunk in chunks:
                async with asyncio.timeout(self._stalled_seconds):
                    await self._queue.put(chunk)
                self.offset += len(chunk.data)
                if chunk.last:
                    self.is_complete = True
                    return
