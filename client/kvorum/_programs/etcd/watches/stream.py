"""The requests on one stream of watches. They are handled one after another, as in etcd.

Clients match `created` with their requests by the order alone.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine
from typing import Any, Final

from kvorum._base.task_groups import gather_to_end
from kvorum._programs.etcd import revisions
from kvorum._programs.etcd.caller import Caller
from kvorum._programs.etcd.errors import Known
from kvorum._programs.etcd.memory import Reservation
from kvorum._programs.etcd.records import TO_THE_END, header
from kvorum._programs.etcd.watches.outbox import Outbox
from kvorum._programs.etcd.watches.watcher import Barrier, NoRoom, Watcher, reason_of
from kvorum.errors import PermissionDenied, Unauthenticated, Unavailable
from kvorumpb.etcd import etcd_pb2 as pb

NO_WATCH: Final = -1
"""The ID in a response about the whole stream, or about a watch that was refused."""

HOLD_SECONDS: Final = 1.0
"""How long a request for progress may hold back events. It is repeated after the same time."""


async def watch(
    requests: AsyncIterator[pb.WatchRequest], caller: Caller
) -> AsyncGenerator[pb.WatchResponse]:
    """Serve a stream. Its watches continue after the last request."""
    stream = _Stream(caller)
    try:
        stream.start(stream.read(requests))
        while True:
            yield await stream.outbox.take()
    except Unavailable as error:
        # After "no leader", etcd's client would end its watches instead of reconnecting.
        raise Known.TIMEOUT.error() from error
    finally:
        await stream.close()


class _Stream:
    def __init__(self, caller: Caller) -> None:
        self.outbox: Final = Outbox(Reservation(caller.memory.events))
        self._caller = caller
        self._barrier = Barrier()
        self._watchers: dict[int, Watcher] = {}
        """A watch that has ended keeps its ID until the client cancels it."""
        self._running: dict[int, asyncio.Task[None]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._next_id = 0
        self._wants_progress = False
        self._reporting: asyncio.Task[None] | None = None

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a task whose error ends the stream."""
        task = asyncio.create_task(work, name="kvorum etcd watch")
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        # The transport may cancel its task again, and the watches of the store must still end.
        await asyncio.shield(self._close_watchers())

    async def read(self, requests: AsyncIterator[pb.WatchRequest]) -> None:
        async for request in requests:
            await self.outbox.wait_for_room()
            match request.WhichOneof("request_union"):
                case "create_request":
                    await self._create(request.create_request)
                case "cancel_request":
                    await self._cancel(request.cancel_request.watch_id)
                case "progress_request":
                    self._wants_progress = True
                    if self._reporting is None or self._reporting.done():
                        self._reporting = self.start(self._report_progress())
                case _:
                    pass  # etcd ignores it too.

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.outbox.fail(error)
            for other in self._tasks:  # Otherwise a busy watch would delay the error forever.
                other.cancel()

    async def _close_watchers(self) -> None:
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.outbox.memory.release()
        await gather_to_end(watcher.close() for watcher in self._watchers.values())

    async def _create(self, request: pb.WatchCreateRequest) -> None:
        request.key = request.key or b"\0"
        newest = 0
        try:
            newest = await revisions.current(self._caller.kv)
            refusal = self._refusal(request)
            if refusal is None:
                await self._begin(request, newest)
                return
        except (PermissionDenied, Unauthenticated, NoRoom) as error:
            refusal = reason_of(error)
        refused = pb.WatchResponse(header=header(newest), watch_id=NO_WATCH, cancel_reason=refusal)
        refused.created = refused.canceled = True
        self.outbox.put(refused)

    def _refusal(self, request: pb.WatchCreateRequest) -> str | None:
        if request.start_revision < 0:
            return Known.COMPACTED.error().message
        if request.range_end not in (b"", TO_THE_END) and request.range_end <= request.key:
            return "mvcc: watcher range is empty"
        if request.watch_id and request.watch_id in self._watchers:
            return "mvcc: duplicate watch ID provided on the WatchStream"
        return None

    async def _begin(self, request: pb.WatchCreateRequest, newest: int) -> None:
        is_chosen = bool(request.watch_id)
        if not is_chosen:
            while self._next_id in self._watchers:
                self._next_id += 1
            request.watch_id = self._next_id
        watcher = Watcher(self._caller, request, newest, self.outbox, self._barrier)
        try:
            await watcher.open()
        except BaseException:
            await watcher.close()
            raise
        self._next_id += not is_chosen
        self._watchers[watcher.id] = watcher
        self._barrier.invalidate()
        self.outbox.put(pb.WatchResponse(header=header(newest), watch_id=watcher.id, created=True))
        self._running[watcher.id] = self.start(watcher.run())

    async def _cancel(self, watch_id: int) -> None:
        """End a watch, and confirm this to the client.

        An unknown ID gets no answer: the client may have given it to a new watch already.
        """
        if watch_id not in self._watchers:
            return
        newest = await revisions.current(self._caller.kv)
        task = self._running.pop(watch_id)
        task.cancel()
        # Queue the confirmation first. Otherwise, the barrier could let a progress report pass that
        # is not true for this watch.
        self.outbox.put(pb.WatchResponse(header=header(newest), watch_id=watch_id, canceled=True))
        await asyncio.wait([task])
        await self._watchers[watch_id].close()
        del self._watchers[watch_id]

    async def _report_progress(self) -> None:
        """Answer the client's requests for progress.

        One report answers all requests that have arrived before it was begun.
        """
        while self._wants_progress:
            await self.outbox.wait_for_room()
            self._wants_progress = False
            newest = await revisions.current(self._caller.kv)
            try:
                async with asyncio.timeout(HOLD_SECONDS):
                    while not await self._report_at(newest):
                        pass
            except TimeoutError:
                self._wants_progress = True
                await asyncio.sleep(HOLD_SECONDS)

    async def _report_at(self, newest: int) -> bool:
        """Report this revision or a later one. False if a new watch makes it necessary to retry."""
        watchers = [watcher for watcher in self._watchers.values() if not watcher.has_ended]
        revision = max([newest, *(watcher.position for watcher in watchers)])
        # A client would move the start of a watch back to the revision. etcd is silent too.
        if not watchers or any(watcher.start > revision for watcher in watchers):
            return True
        behind = [watcher for watcher in watchers if watcher.position < revision]
        self._barrier.lower(revision, behind)
        try:
            for watcher in behind:
                await watcher.request_progress(revision)
            if not await self._barrier.wait_for_all():
                return False
            self.outbox.put(pb.WatchResponse(header=header(revision), watch_id=NO_WATCH))
            return True
        finally:
            self._barrier.lift()
