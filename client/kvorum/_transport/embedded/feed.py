"""A watch on a store in this process."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Protocol

from kvorum._transport.assembly import Assembly
from kvorum._transport.backend import Feed
from kvorum._transport.pending import check_loop
from kvorum.errors import Closed, KvorumError
from kvorumpb.v1.watch_pb2 import (
    BeginWatch,
    Changes,
    Progress,
    RequestProgress,
    WatchRequest,
    WatchResponse,
)


class WatchStream(Protocol):
    """A stream of watches on the node in this process."""

    async def handle(self, request: WatchRequest) -> None: ...

    async def next(self) -> WatchResponse | None: ...

    async def poll(self) -> WatchResponse | None: ...

    def close(self) -> None: ...


class EmbeddedFeed(Feed):
    """A watch on a store in this process."""

    def __init__(
        self,
        stream: WatchStream,
        begin: BeginWatch,
        forget: Callable[[EmbeddedFeed], None],
        loop: asyncio.AbstractEventLoop,
        newest_revision: Callable[[], int],
    ) -> None:
        """`forget` is called when the watch has ended. `loop` is the event loop of the store."""
        self._stream = stream
        self._forget = forget
        self._loop = loop
        self._newest_revision = newest_revision
        self._id = begin.watch_id
        self._request: BeginWatch | None = begin
        self._assembly = Assembly()
        self._begun: int | None = None
        self._heard: deque[Changes | Progress] = deque()
        self._failure: KvorumError | None = None

    async def begin(self) -> int:
        check_loop(self._loop)
        if self._request is not None:
            request, self._request = self._request, None
            await self._stream.handle(WatchRequest(begin=request))
        while self._begun is None:
            await self._read()
        return self._begun

    async def next(self, *, progress: bool) -> Changes | Progress:
        while not self._heard:
            await self._read()
        return self._heard.popleft()

    async def count_arrived(self) -> int:
        if not self._heard:
            await self._read(wait=False)
        return len(self._heard)

    async def request_progress(self, revision: int | None) -> int:
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        revision = self._newest_revision() if revision is None else revision
        asked = RequestProgress(watch_id=self._id, revision=revision)
        await self._stream.handle(WatchRequest(progress=asked))
        return revision

    async def close(self) -> None:
        self.end(Closed("the watch was closed"))

    def end(self, error: KvorumError) -> None:
        self._failure = self._failure or error
        self._stream.close()
        self._forget(self)

    async def _read(self, *, wait: bool = True) -> None:
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        response = await (self._stream.next() if wait else self._stream.poll())
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        if response is None:
            raise Closed("the store was closed")
        for update in response.updates:
            try:
                heard = self._assembly.add(update)
            except KvorumError as error:
                self.end(error)
                return  # the caller first gets the changes before the error
            if isinstance(heard, int):
                self._begun = heard
            elif heard is not None:
                self._heard.append(heard)
