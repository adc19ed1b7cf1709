"""The responses of one stream that the client has not taken yet."""

import asyncio
from collections import deque
from typing import Final

from kvorum import limits
from kvorum._programs.etcd.memory import Reservation
from kvorumpb.etcd import etcd_pb2 as pb

FULL_BYTES: Final = 256 * limits.KIB
"""At this size, further responses have to wait. One revision can exceed it."""

_RESPONSE_BYTES: Final = 512
"""The memory of a response besides its contents."""


class Outbox:
    """A queue with a limited size. Writers call `wait_for_room`, and then `put` without a pause."""

    def __init__(self, memory: Reservation) -> None:
        self.memory: Final = memory
        """The memory of the queue, and of the response that is being sent."""
        self._queue: deque[tuple[pb.WatchResponse, int]] = deque()
        self._size_bytes = 0
        self._error: BaseException | None = None
        self._filled = asyncio.Event()
        self._taken = asyncio.Event()
        self._turn = asyncio.Lock()
        """Lets writers wait in the order of their arrival, so that a busy watch starves none."""

    @property
    def has_room(self) -> bool:
        return self._size_bytes < FULL_BYTES and not self._turn.locked()

    def has_memory_for(self, size_bytes: int) -> bool:
        return self.memory.fits(self.memory.size_bytes + size_bytes)

    async def wait_for_room(self) -> None:
        async with self._turn:
            while self._size_bytes >= FULL_BYTES:
                self._taken.clear()
                await self._taken.wait()

    def put(self, response: pb.WatchResponse) -> None:
        """Queue a response.

        Its events are merged into the previous response of the same watch if possible, because a
        message costs more than the events in it.
        """
        size_bytes = response.ByteSize() + _RESPONSE_BYTES
        self._size_bytes += size_bytes
        self.memory.force(self.memory.size_bytes + size_bytes)
        if response.events and self._queue:
            last, last_bytes = self._queue[-1]
            is_small = last_bytes + size_bytes <= FULL_BYTES and not response.fragment
            if is_small and last.events and last.watch_id == response.watch_id:
                last.events.extend(response.events)
                last.header.revision, last.fragment = response.header.revision, False
                self._queue[-1] = last, last_bytes + size_bytes
                return
        self._queue.append((response, size_bytes))
        self._filled.set()

    def fail(self, error: BaseException) -> None:
        """Let `take` raise the error after the responses before it."""
        self._error = self._error or error
        self._filled.set()

    async def take(self) -> pb.WatchResponse:
        self.memory.force(self._size_bytes)
        while not self._queue:
            if self._error is not None:
                raise self._error
            self._filled.clear()
            await self._filled.wait()
        response, size_bytes = self._queue.popleft()
        self._size_bytes -= size_bytes
        self._taken.set()
        return response
