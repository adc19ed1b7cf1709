"""A gRPC server that behaves like a node and gives scripted answers, for tests of the client.

    async with FakeNode("n1") as n1:
        n1.lead(term=3)                    n1 answers every call like a leader
        n1.script = silent                 n1 never answers
        n1.script = not_leader(n2)         n1 refuses every call
        n1.break_streams()                 all streams end without an answer

`messages` and `calls` contain everything that has arrived. A call that is sent in parts is added to
`calls` when it is complete. The script does not apply to registrations of clients, which are in
`registrations`. They succeed if the node is the leader (`on_register`).
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Self

import grpc
import grpc.aio

from kvorum import limits
from kvorum._base.protocol.status import to_status
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import KvorumError, NotLeader
from kvorumpb.v1.command_pb2 import OperationResult, TransactionResult
from kvorumpb.v1.kv_pb2 import Call, CallPart, Leadership, Reply, SessionRequest, SessionResponse

type Script = Callable[[Call], Reply | KvorumError | None]
"""Returns the answer to a call: a reply, an error, or None for no answer."""


def succeed(call: Call) -> Reply:
    """Answer like a leader. The revision of a write is the ID of its call."""
    reply = Reply()
    match call.WhichOneof("request"):
        case "get":
            reply.get.revision = call.id
            record = reply.get.record
            record.key = call.get.key
            record.value = b'"value of %s"' % call.get.key
            record.revision = record.created_revision = record.version = 1
        case "list":
            reply.list.revision = call.id
        case "put":
            reply.put.revision = call.id
        case "delete":
            reply.delete.deleted = True
        case "register_client":
            reply.register_client.SetInParent()
        case "txn":
            results = [OperationResult() for _ in call.txn.transaction.operations]
            for operation, result in zip(call.txn.transaction.operations, results, strict=True):
                if operation.HasField("get"):
                    result.get.SetInParent()
                elif operation.HasField("add"):
                    result.add.value = operation.add.amount
                elif operation.HasField("put"):
                    result.put.SetInParent()
                else:
                    result.delete.deleted = True
            reply.txn.result.CopyFrom(
                TransactionResult(succeeded=True, revision=call.id, results=results)
            )
    return reply


def not_leader(leader: FakeNode | None = None, *, address: str = "") -> Script:
    """Refuse every call, and name the leader if there is one."""
    metadata = {"leader": leader.name, "address": address or leader.address} if leader else {}

    def script(call: Call) -> NotLeader:
        return NotLeader("this node does not lead", **metadata)

    return script


def silent(call: Call) -> None:
    """Never answer."""


def first(script: Script, *, then: Script = succeed, times: int = 1) -> Script:
    """Use one script for the first calls, and another one afterwards."""
    left = times

    def run(call: Call) -> Reply | KvorumError | None:
        nonlocal left
        left -= 1
        return script(call) if left >= 0 else then(call)

    return run


def _new_address() -> str:
    """With port 0, a node of another test could get the port of a stopped node, and its calls."""
    [port] = free_ports(1)
    return f"127.0.0.1:{port}"


class FakeNode:
    """A gRPC server on a free port of 127.0.0.1. Until `follow` or `lead`, it knows no leader."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.address = ""
        self.cluster_id = ""
        """The cluster ID that the node reports. Nodes of older versions report none."""
        self.script: Script = succeed
        self.on_register: Script = self._register
        self.registrations: list[Call] = []
        self.messages: list[SessionRequest] = []
        self.calls: list[Call] = []
        self.refuse_part: Callable[[CallPart], KvorumError | None] = lambda part: None
        """Returns an error to refuse a call in parts before it is complete, or None."""
        self.sessions_opened = 0
        self.half_closed = 0
        self.reading = asyncio.Event()
        """While it is cleared, the node reads no further messages."""
        self.reading.set()
        self.pause_ms = 0
        """The pause that the node asks for after the next `lead` or `follow`."""
        self.greeting = True
        """If false, the node sends no message about the leader on a new stream."""
        self.shows_life = True
        """If false, the node does not answer `keep_alive`."""
        self._leadership = Leadership()
        self._streams: set[_Stream] = set()
        self._server: grpc.aio.Server | None = None

    async def start(self) -> None:
        """Start to listen. After `stop`, the node listens on the same port again."""
        options = (
            ("grpc.so_reuseport", 0),
            ("grpc.max_receive_message_length", limits.MAX_MESSAGE_BYTES),
        )
        server = grpc.aio.server(options=options)
        server.add_generic_rpc_handlers(self.handlers())
        self.address = self.address or _new_address()
        server.add_insecure_port(self.address)
        await server.start()
        self._server = server

    def handlers(self) -> tuple[grpc.GenericRpcHandler, ...]:
        """The gRPC services of the node."""
        handler: grpc.RpcMethodHandler[SessionRequest, SessionResponse]
        handler = grpc.stream_stream_rpc_method_handler(
            self._session,
            request_deserializer=SessionRequest.FromString,
            response_serializer=SessionResponse.SerializeToString,
        )
        return (grpc.method_handlers_generic_handler("kvorumpb.v1.KV", {"Session": handler}),)

    async def stop(self) -> None:
        """Stop at once, like a killed process: streams break, and connections are refused."""
        if self._server is not None:
            server, self._server = self._server, None
            await server.stop(None)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    @property
    def open_streams(self) -> int:
        return len(self._streams)

    def lead(self, *, term: int, address: str = "", members: Sequence[FakeNode] = ()) -> None:
        """Report on all streams that this node is the leader."""
        self.follow(self, term=term, address=address, members=members)

    def follow(
        self,
        leader: FakeNode | None,
        *,
        term: int,
        address: str = "",
        members: Sequence[FakeNode] = (),
    ) -> None:
        """Report the leader on all streams."""
        self._leadership = Leadership(
            term=term, members=[node.address for node in members], cluster_id=self.cluster_id
        )
        self._leadership.pause_ms = self.pause_ms
        if leader is not None:
            self._leadership.leader = leader.name
            self._leadership.address = address or leader.address
        for stream in self._streams:
            stream.say(SessionResponse(leadership=self._leadership))

    def answer(self, call: Call, script: Script = succeed) -> None:
        """Answer a call that the script has not answered, on all open streams."""
        for stream in self._streams:
            stream.answer(call, script)

    def say(self, response: SessionResponse) -> None:
        """Send the response on all open streams."""
        for stream in self._streams:
            stream.say(response)

    def break_streams(self) -> None:
        for stream in self._streams:
            stream.broken.set()

    async def _session(
        self,
        requests: AsyncIterator[SessionRequest],
        context: grpc.aio.ServicerContext[SessionRequest, SessionResponse],
    ) -> None:
        stream = _Stream(context)
        self._streams.add(stream)
        self.sessions_opened += 1
        if self.greeting:
            stream.say(SessionResponse(leadership=self._leadership))
        work = [
            asyncio.create_task(self._read(requests, stream)),
            asyncio.create_task(stream.write()),
            asyncio.create_task(stream.broken.wait()),
        ]
        try:
            await asyncio.wait(work, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._streams.discard(stream)
            for task in work:
                task.cancel()
            await asyncio.wait(work)
        if stream.broken.is_set():
            await context.abort(grpc.StatusCode.UNAVAILABLE, "scripted to break")

    async def _read(self, requests: AsyncIterator[SessionRequest], stream: _Stream) -> None:
        await self.reading.wait()
        async for message in requests:
            if message.keep_alive and self.shows_life:
                stream.say(SessionResponse())
            kept = SessionRequest()
            kept.CopyFrom(message)
            del kept.calls[:]
            kept.calls.extend(one for one in message.calls if not one.HasField("register_client"))
            if kept.calls or kept.HasField("part"):
                self.messages.append(kept)
            if message.HasField("part") and (error := self.refuse_part(message.part)):
                refusal = Reply(id=message.part.id, error=to_status(error, retry_delay_ms=20))
                stream.say(SessionResponse(replies=[refusal]))
                continue
            for call in (*message.calls, *stream.assemble(message)):
                if call.HasField("register_client"):
                    self.registrations.append(call)
                    stream.answer(call, self.on_register)
                else:
                    self.calls.append(call)
                    stream.answer(call, self.script)
            await self.reading.wait()
        self.half_closed += 1
        # Calls that have arrived before can still be answered.
        await stream.broken.wait()

    def _register(self, call: Call) -> Reply | KvorumError:
        if self._leadership.leader == self.name:
            return succeed(call)
        return NotLeader("this node does not lead")


type Nodes = tuple[FakeNode, FakeNode, FakeNode]


def target_of(*nodes: FakeNode) -> str:
    """The target with which `kvorum.open` connects to these nodes."""
    return f"kvorum://{','.join(node.address for node in nodes)}"


class _Stream:
    def __init__(self, context: grpc.aio.ServicerContext[SessionRequest, SessionResponse]) -> None:
        self.broken = asyncio.Event()
        self._context = context
        self._outgoing: asyncio.Queue[SessionResponse] = asyncio.Queue()
        self._parts: dict[int, list[CallPart]] = {}

    def say(self, response: SessionResponse) -> None:
        self._outgoing.put_nowait(response)

    def answer(self, call: Call, script: Script) -> None:
        reply = script(call)
        if isinstance(reply, KvorumError):
            delay_ms = None if reply.retry_delay_seconds else 20
            reply = Reply(error=to_status(reply, retry_delay_ms=delay_ms))
        if reply is not None:
            reply.id = call.id
            self.say(SessionResponse(replies=[reply]))

    def assemble(self, message: SessionRequest) -> list[Call]:
        """The call that is complete with the part in this message, in a list, or an empty list."""
        if not message.HasField("part"):
            return []
        part = message.part
        if part.abandoned or not (part.total_bytes or part.id in self._parts):
            self._parts.pop(part.id, None)
            return []
        parts = self._parts.setdefault(part.id, [])
        parts.append(part)
        data = b"".join(one.data for one in parts)
        if len(data) != parts[0].total_bytes:
            return []
        del self._parts[part.id]
        return [Call.FromString(data)]

    async def write(self) -> None:
        while True:
            await self._context.write(await self._outgoing.get())
