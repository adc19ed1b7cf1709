"""A fake node that also serves watches, with updates that the test defines.

    async with WatchingNode("n1") as n1:
        n1.watch_script = lambda begin: [begun(5)]     the first updates of each watch
        n1.tell(changes(6, put=b"a"))                  sends an update to every watch
        n1.break_watches()                             ends all streams with an error

`begins` contains the requests that have begun a watch, and `asked` the revisions of the requests
for progress.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import cycle

import grpc
import grpc.aio

from kvorum._base.protocol.status import to_status
from kvorum.errors import KvorumError, NoLeader, Overloaded
from kvorumpb.v1.command_pb2 import Record
from kvorumpb.v1.watch_pb2 import (
    BeginWatch,
    Change,
    Changes,
    Progress,
    WatchBegun,
    WatchRequest,
    WatchResponse,
    WatchUpdate,
)
from tests.support.client.fake_server import FakeNode
from tools.support.port_forwards import forwarding

type WatchScript = Callable[[BeginWatch], Sequence[WatchUpdate | KvorumError]]
type Context = grpc.aio.ServicerContext[WatchRequest, WatchResponse]


def begun(revision: int) -> WatchUpdate:
    return WatchUpdate(begun=WatchBegun(revision=revision))


def progress(revision: int) -> WatchUpdate:
    return WatchUpdate(progress=Progress(revision=revision))


def changes(revision: int, *keys: bytes, partial: bool = False, value: bytes = b"1") -> WatchUpdate:
    """A put of each key at the revision."""
    told = Changes(revision=revision, log_time_ms=1000 * revision, partial=partial)
    for key in keys:
        record = Record(key=key, value=value, revision=revision)
        told.changes.append(Change(kind=Change.PUT, key=key, record=record))
    return WatchUpdate(changes=told)


def as_asked(begin: BeginWatch) -> list[WatchUpdate | KvorumError]:
    """Begin after the requested revision."""
    return [begun(begin.after_revision)]


class WatchingNode(FakeNode):
    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.watch_script: WatchScript = as_asked
        self.begins: list[BeginWatch] = []
        self.asked: list[int] = []
        self.requests: list[WatchRequest] = []
        """All requests, as they have arrived."""
        self._queues: dict[asyncio.Queue[WatchResponse | None], set[int]] = {}
        """The responses to send on each stream, with the IDs of its watches."""

    @property
    def open_watches(self) -> int:
        return sum(map(len, self._queues.values()))

    @property
    def open_streams(self) -> int:
        return len(self._queues)

    def tell(self, *updates: WatchUpdate | KvorumError, only: int | None = None) -> None:
        """Send the updates to all watches or `only` to one, in one message for each."""
        for queue, ids in self._queues.items():
            for watch_id in [one for one in ids if only in (None, one)]:
                self._send(queue, watch_id, updates)

    def break_watches(self) -> None:
        for queue in self._queues:
            queue.put_nowait(None)

    def handlers(self) -> tuple[grpc.GenericRpcHandler, ...]:
        handler: grpc.RpcMethodHandler[WatchRequest, WatchResponse]
        handler = grpc.stream_stream_rpc_method_handler(
            self._watch,
            request_deserializer=WatchRequest.FromString,
            response_serializer=WatchResponse.SerializeToString,
        )
        watches = grpc.method_handlers_generic_handler("kvorumpb.v1.Watch", {"Watch": handler})
        return (*super().handlers(), watches)

    async def _watch(self, requests: AsyncIterator[WatchRequest], context: Context) -> None:
        queue: asyncio.Queue[WatchResponse | None] = asyncio.Queue()
        self._queues[queue] = set()
        listening = asyncio.create_task(self._listen(requests, queue))
        try:
            while (response := await queue.get()) is not None:
                response.cluster_id, response.shared = self.cluster_id, True
                await context.write(response)
        finally:
            listening.cancel()
            del self._queues[queue]
        await context.abort(grpc.StatusCode.UNAVAILABLE, "scripted to break")

    async def _listen(
        self, requests: AsyncIterator[WatchRequest], queue: asyncio.Queue[WatchResponse | None]
    ) -> None:
        async for sent in requests:
            self.requests.append(sent)
            for request in sent.batch.requests or [sent]:
                if request.HasField("begin"):
                    self.begins.append(request.begin)
                    self._queues[queue].add(request.begin.watch_id)
                    self._send(queue, request.begin.watch_id, self.watch_script(request.begin))
                elif request.HasField("end"):
                    self._send(queue, request.end.watch_id, [WatchUpdate(ended={})])
                elif request.HasField("progress"):
                    self.asked.append(request.progress.revision)

    def _send(
        self,
        queue: asyncio.Queue[WatchResponse | None],
        watch_id: int,
        updates: Sequence[WatchUpdate | KvorumError],
    ) -> None:
        response = WatchResponse()
        for one in updates:
            update = WatchUpdate(ended=to_status(one)) if isinstance(one, KvorumError) else one
            update.watch_id = watch_id
            response.updates.append(update)
            if update.HasField("ended"):
                self._queues[queue].discard(watch_id)
        if updates:
            queue.put_nowait(response)


def full_but_for_every_second_watch() -> WatchScript:
    has_room = cycle((True, False))
    return lambda begin: as_asked(begin) if next(has_room) else [Overloaded("no room")]


@asynccontextmanager
async def balancer_with_a_refusing_node(*, begins: int) -> AsyncIterator[str]:
    """Yield one address for two nodes. The one that is asked first begins only so many watches."""
    asked: list[WatchingNode] = []

    def script_of(node: WatchingNode) -> WatchScript:
        def script(begin: BeginWatch) -> Sequence[WatchUpdate | KvorumError]:
            asked.append(node)
            refuses = node is asked[0] and len(asked) > begins
            return [NoLeader("a partition")] if refuses else as_asked(begin)

        return script

    async with WatchingNode("n1") as n1, WatchingNode("n2") as n2:
        n1.watch_script, n2.watch_script = script_of(n1), script_of(n2)
        async with forwarding(n1.address, n2.address) as address:
            yield address
