"""A call that arrives at a follower is forwarded to the leader once, and gets its answer."""

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import grpc.aio
import pytest
import pytest_asyncio
from google.protobuf.message import Message

import kvorum
from kvorum import limits
from kvorum._base.network.relaying import WANTS_FORWARDING, addressed_to
from kvorum._base.protocol.status import to_status
from kvorum._programs.local_cluster.processes import free_ports
from kvorum._transport.session.batching import FEW_CALLS
from kvorum.errors import KvorumError, LimitExceeded, NotLeader, ResultForgotten
from kvorum_node.config import NodeConfig
from kvorum_node.machine import levels
from kvorum_node.process.server import serve
from kvorum_node.raft import follower_reads
from kvorum_node.raft.types import NotLeading
from kvorum_node.services import forwarder
from kvorum_node.services.authentication import FORWARDED
from kvorum_node.services.errors import abort
from kvorumpb.v1 import cluster_pb2, kv_pb2, raft_pb2
from tests.support.client.backends import hold_batches
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.calls import error_of
from tests.support.node.served import config_at, failure, serving, until_serving
from tests.support.node.wire_calls import Session
from tools.support.port_forwards import Link
from tools.support.wire_client import WireClient, details

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

type Script = Callable[[Any, Any], Awaitable[Message]]


class ScriptedLeader:
    """A fake leader, n2, with the answers of the test."""

    def __init__(self, port: int) -> None:
        self.address = f"127.0.0.1:{port}"
        self.script: Script | None = None
        self.asked = asyncio.Event()
        self.calls = 0
        self.batches: list[int] = []
        self.metadata: dict[str, str | bytes] = {}
        self.successor: ScriptedLeader
        """n3, which is not started."""
        self._server: grpc.aio.Server | None = None

    async def start(self) -> None:
        self._server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            name: grpc.unary_unary_rpc_method_handler(
                self._serve,
                request_deserializer=getattr(kv_pb2, f"{name}Request").FromString,
                response_serializer=getattr(kv_pb2, f"{name}Response").SerializeToString,
            )
            for name in ("Get", "Put", "Txn", "RegisterClient")
        }
        methods["Session"] = grpc.stream_stream_rpc_method_handler(
            self._session,
            kv_pb2.SessionRequest.FromString,
            kv_pb2.SessionResponse.SerializeToString,
        )
        self._server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler("kvorumpb.v1.KV", methods),)
        )
        self._server.add_insecure_port(self.address)
        await self._server.start()

    async def stop(self) -> None:
        """Close all connections immediately, with pending calls."""
        if self._server is not None:
            server, self._server = self._server, None
            await server.stop(None)

    async def _session(self, messages: AsyncIterator[Any], context: Any) -> None:
        await context.write(kv_pb2.SessionResponse(leadership={}))
        writing = asyncio.Lock()

        async def answer(call: kv_pb2.Call) -> None:
            field = call.WhichOneof("request")
            of_call = Mock(wraps=context, time_remaining=lambda: call.timeout_ms / 1000)
            try:
                outcome = {field: await self._answer(getattr(call, field), of_call)}
            except KvorumError as error:
                outcome = {"error": to_status(error)}
            async with writing:
                await context.write(kv_pb2.SessionResponse(replies=[{"id": call.id, **outcome}]))

        async with asyncio.TaskGroup() as tasks:
            async for message in messages:
                self.batches.append(len(message.calls))
                for call in message.calls:
                    tasks.create_task(answer(call))

    async def _serve(self, request: Any, context: Any) -> Message:
        try:
            return await self._answer(request, context)
        except KvorumError as error:
            await abort(context, to_status(error))

    async def _answer(self, request: Any, context: Any) -> Message:
        self.calls += 1
        self.metadata = dict(context.invocation_metadata())
        self.asked.set()
        if self.script is None:
            await asyncio.Event().wait()
        assert self.script is not None
        return await self.script(request, context)


@pytest.fixture(autouse=True)
def forwarded_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """The scripted leader gives no read index, so the follower must forward its reads too."""
    monkeypatch.setattr(follower_reads, "ask", Mock(side_effect=NotLeading))


async def be_followed(client: WireClient, *, leader: int = 2) -> Any:
    """Send n1 the messages of the leader n2. Returns the stream, which must stay open."""
    status = await client.cluster(cluster_pb2.GetStatusRequest())
    stream = client.channel.stream_unary(
        "/kvorumpb.v1.Raft/Stream",
        request_serializer=raft_pb2.PeerMessage.SerializeToString,
        response_deserializer=raft_pb2.PeerStreamClosed.FromString,
    )()
    hello = raft_pb2.PeerHello(
        cluster_id=status.cluster_id,
        sender=leader,
        recipient=1,
        directory_id=f"d{leader}",
        version=kvorum.__version__,
        supported_feature_level=levels.SUPPORTED,
        allowed_feature_level=levels.SUPPORTED,
    )
    heartbeat = raft_pb2.RaftMessage(
        group=1, sender=leader, recipient=1, term=leader + 7, heartbeat=raft_pb2.Heartbeat()
    )
    await stream.write(raft_pb2.PeerMessage(hello=hello, messages=[heartbeat]))
    async with asyncio.timeout(DEADLINE_SECONDS):
        while status.leader != f"n{leader}":
            await asyncio.sleep(0.01)
            status = await client.cluster(cluster_pb2.GetStatusRequest())
    return stream


@asynccontextmanager
async def a_follower(tmp_path: Path) -> AsyncIterator[tuple[WireClient, ScriptedLeader]]:
    ports = free_ports(3)
    members = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(ports, 1)}
    config = NodeConfig(
        name="n1",
        data_dir=tmp_path,
        listen=members["n1"],
        cluster=members,
        tick_ms=1000,
        election_timeout_ms=600_000,
    )
    leader = ScriptedLeader(ports[1])
    leader.successor = ScriptedLeader(ports[2])
    await leader.start()
    task = asyncio.create_task(serve(config), name="follower")
    async with WireClient(config.listen) as client:
        await client.health()
        stream = await be_followed(client)
        yield client, leader
        stream.cancel()
    await leader.stop()
    await leader.successor.stop()
    task.cancel()
    await asyncio.wait([task])


@pytest_asyncio.fixture(loop_scope="session")
async def follower(tmp_path: Path) -> AsyncIterator[tuple[WireClient, ScriptedLeader]]:
    async with a_follower(tmp_path) as both:
        yield both


type Follower = tuple[WireClient, ScriptedLeader]
in_batches = pytest.mark.parametrize("follower", ["batches"], indirect=True)
as_single_calls = pytest.mark.parametrize("follower", ["older leader"], indirect=True)


def fails_with(error: KvorumError) -> Script:
    async def script(request: Any, context: Any) -> Message:
        raise error

    return script


async def test_the_leaders_answer_is_passed_back(follower: Follower) -> None:
    client, leader = follower

    async def script(request: Any, context: Any) -> Message:
        assert 0 < context.time_remaining() < 6  # the remaining timeout of the caller
        return kv_pb2.PutResponse(revision=len(request.value))

    leader.script = script
    answer = await client.kv(kv_pb2.PutRequest(key=b"k", value=b"value"), seconds=5)
    assert answer.revision == 5


async def echo_size(request: Any, context: Any) -> Message:
    return kv_pb2.PutResponse(revision=len(request.value))


async def send_unanswered(follower: Follower, count: int) -> Any:
    """Forward puts of a session one by one. Returns the session, which must stay open."""
    client, leader = follower
    session = client.channel.stream_stream(
        "/kvorumpb.v1.KV/Session", kv_pb2.SessionRequest.SerializeToString
    )(metadata=[WANTS_FORWARDING])
    for number in range(count):
        await session.write(kv_pb2.SessionRequest(calls=[{"id": number, "put": {"key": b"k"}}]))
        await eventually(lambda number=number: leader.calls > number)
    return session


@in_batches
async def test_many_calls_of_sessions_and_unary_methods_share_a_message(
    follower: Follower, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, leader = follower
    hold_batches(monkeypatch)
    may_answer, submitted = asyncio.Event(), []

    async def script(request: Any, context: Any) -> Message:
        await may_answer.wait()
        return await echo_size(request, context)

    leader.script = script
    early = await send_unanswered(follower, FEW_CALLS)
    forward = forwarder.Forwarder.forward

    def counted(*arguments: Any, **options: Any) -> Any:
        submitted.append(arguments)
        return forward(*arguments, **options)

    monkeypatch.setattr(forwarder.Forwarder, "forward", counted)
    puts = [kv_pb2.PutRequest(key=b"k", value=bytes(size)) for size in range(10)]
    unary = asyncio.gather(*map(client.kv, puts))
    of_sessions = asyncio.gather(
        *(Session(client, (WANTS_FORWARDING,)).ask(put=put) for put in puts)
    )
    await eventually(lambda: len(submitted) == 20)
    may_answer.set()
    assert [response.revision for response in await unary] == list(range(10))
    assert [(one.id, one.put.revision) for one in await of_sessions] == [(1, n) for n in range(10)]
    assert leader.batches == [1] * FEW_CALLS + [20]
    early.cancel()


@in_batches
async def test_slow_calls_hold_up_no_others(follower: Follower) -> None:
    client, leader = follower
    slow = await send_unanswered(follower, 2 * FEW_CALLS)
    leader.script = echo_size
    large = kv_pb2.PutRequest(key=b"k", value=bytes(2 * limits.MIB))
    assert (await client.kv(large)).revision == 2 * limits.MIB
    assert sum(leader.batches) == 2 * FEW_CALLS, "a large call has its own RPC"
    session = Session(client, (WANTS_FORWARDING,))
    assert (await session.ask(put={"key": b"k"})).HasField("put")
    slow.cancel()


async def test_a_session_has_to_ask_for_forwarding(follower: Follower) -> None:
    client, leader = follower
    leader.script, put = echo_size, {"key": b"k", "value": b"123"}
    assert (await Session(client, (WANTS_FORWARDING,)).ask(put=put)).put.revision == 3
    for metadata in ((), (WANTS_FORWARDING, (FORWARDED, "n3"))):
        assert type(error_of(await Session(client, metadata).ask(put=put))) is NotLeader


async def test_a_write_does_not_wait_for_a_replaced_leader(
    follower: Follower, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, leader = follower
    monkeypatch.setattr(forwarder, "REPLACED_SECONDS", 0)
    await leader.successor.start()
    asking = asyncio.create_task(client.kv(kv_pb2.PutRequest(key=b"k")))
    await leader.asked.wait()
    stream = await be_followed(client, leader=3)
    assert details(await failure(asking))[0].reason == "OUTCOME_UNKNOWN"
    assert leader.successor.calls == 0, "a write without a number is never sent twice"
    stream.cancel()


ORIGIN = kv_pb2.Origin(client_id=7, sequence=2, acknowledged=1)


@pytest.mark.parametrize(
    "asked",
    [
        kv_pb2.GetRequest(key=b"k"),
        kv_pb2.TxnRequest(transaction={"operations": [{"get": {"key": b"k"}}]}),
        kv_pb2.PutRequest(key=b"k", value=b"v", origin=ORIGIN),
        kv_pb2.PutRequest(key=b"k", value=bytes(2 * limits.MIB), origin=ORIGIN),
    ],
    ids=["get", "reading transaction", "put", "large put"],
)
async def test_reads_and_numbered_writes_are_repeated_at_the_new_leader(
    follower: Follower, monkeypatch: pytest.MonkeyPatch, asked: Message
) -> None:
    client, leader = follower
    monkeypatch.setattr(forwarder, "REPLACED_SECONDS", DEADLINE_SECONDS)
    monkeypatch.setattr(forwarder, "_CHECK_SECONDS", DEADLINE_SECONDS)
    repeated = []

    async def script(request: Any, context: Any) -> Message:
        repeated.append(request)
        return getattr(kv_pb2, type(request).__name__.replace("Request", "Response"))()

    leader.successor.script = script
    await leader.successor.start()
    asking = asyncio.create_task(client.kv(asked))
    await leader.asked.wait()
    stream = await be_followed(client, leader=3)
    await asking
    assert repeated == [asked]
    stream.cancel()


@in_batches
async def test_the_writes_of_a_session_are_repeated_in_their_order(follower: Follower) -> None:
    client, leader = follower
    numbers = []

    async def script(request: Any, context: Any) -> Message:
        numbers.append(request.origin.sequence)
        return kv_pb2.PutResponse(revision=request.origin.sequence)

    leader.successor.script = script
    await leader.successor.start()
    session = client.channel.stream_stream(
        "/kvorumpb.v1.KV/Session",
        kv_pb2.SessionRequest.SerializeToString,
        kv_pb2.SessionResponse.FromString,
    )(metadata=[WANTS_FORWARDING])
    ids = list(range(1, 4 * FEW_CALLS))
    puts = [{"id": n, "put": {"key": b"k", "origin": {"client_id": 7, "sequence": n}}} for n in ids]
    await session.write(kv_pb2.SessionRequest(calls=puts))
    await leader.asked.wait()
    stream = await be_followed(client, leader=3)
    replies = []
    while len(replies) < len(ids):
        replies += (await session.read()).replies
    assert sorted((reply.id, reply.put.revision) for reply in replies) == [(n, n) for n in ids]
    assert numbers == ids
    session.cancel()
    stream.cancel()


async def test_a_former_leader_can_answer_a_write_whose_result_is_not_stored(
    follower: Follower, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, leader = follower
    monkeypatch.setattr(forwarder, "REPLACED_SECONDS", DEADLINE_SECONDS)

    async def script(request: Any, context: Any) -> Message:
        await leader.successor.asked.wait()
        return kv_pb2.PutResponse(revision=5)

    leader.script, leader.successor.script = script, fails_with(ResultForgotten("too large"))
    await leader.successor.start()
    asking = asyncio.create_task(client.kv(kv_pb2.PutRequest(key=b"k", origin=ORIGIN)))
    await leader.asked.wait()
    stream = await be_followed(client, leader=3)
    assert (await asking).revision == 5
    stream.cancel()


async def test_the_origin_of_a_write_is_forwarded(follower: Follower) -> None:
    client, leader = follower
    requests = []

    async def script(request: Any, context: Any) -> Message:
        requests.append(request)
        if isinstance(request, kv_pb2.RegisterClientRequest):
            return kv_pb2.RegisterClientResponse()
        return kv_pb2.PutResponse()

    leader.script = script
    origin = kv_pb2.Origin(client_id=7, sequence=2, acknowledged=1)
    asked = [
        kv_pb2.RegisterClientRequest(client_id=7),
        kv_pb2.PutRequest(key=b"k", origin=origin),
    ]
    for request in asked:
        await client.kv(request)
    assert requests == asked


async def test_the_leaders_error_is_passed_back_with_its_details(follower: Follower) -> None:
    client, leader = follower
    leader.script = fails_with(LimitExceeded("too large", limit="MAX_KEY_BYTES", maximum=1))
    for request in (kv_pb2.PutRequest(key=b"k"), kv_pb2.GetRequest(key=b"k")):
        error = await failure(client.kv(request))
        assert (error.code(), error.details()) == (grpc.StatusCode.INVALID_ARGUMENT, "too large")
        info, _ = details(error)
        assert info.reason == "LIMIT_EXCEEDED"
        assert dict(info.metadata) == {"limit": "MAX_KEY_BYTES", "maximum": "1"}


async def test_a_call_is_forwarded_only_once(follower: Follower) -> None:
    """Otherwise, two nodes that consider each other the leader would forward it forever."""
    client, leader = follower
    leader.script = fails_with(NotLeader("no", leader="n1", address=client.address))
    error = await failure(client.kv(kv_pb2.PutRequest(key=b"k")))
    assert details(error)[0].reason == "NOT_LEADER"
    assert leader.calls == 1
    assert leader.metadata[FORWARDED] == "n1"
    call: Any = client.channel.unary_unary(
        "/kvorumpb.v1.KV/Put", request_serializer=kv_pb2.PutRequest.SerializeToString
    )
    forwarded = await failure(call(kv_pb2.PutRequest(key=b"k"), metadata=((FORWARDED, "n2"),)))
    assert details(forwarded)[0].reason == "NOT_LEADER"
    assert leader.calls == 1


async def test_the_outcome_of_a_write_is_unknown_if_the_leader_disconnects(
    follower: Follower,
) -> None:
    """The error is not UNAVAILABLE, because other clients would then retry the write."""
    client, leader = follower
    asking = asyncio.create_task(client.kv(kv_pb2.PutRequest(key=b"k")))
    await leader.asked.wait()
    await leader.stop()
    error = await failure(asking)
    assert error.code() is grpc.StatusCode.ABORTED
    assert details(error)[0].reason == "OUTCOME_UNKNOWN"


async def test_a_write_that_could_not_be_sent_can_be_retried(follower: Follower) -> None:
    client, leader = follower
    await leader.stop()
    error = await failure(client.kv(kv_pb2.PutRequest(key=b"k")))
    assert error.code() is grpc.StatusCode.UNAVAILABLE
    assert details(error)[1] is not None


@as_single_calls
async def test_only_a_read_can_be_retried_if_the_leader_cancels_it(follower: Follower) -> None:
    client, leader = follower
    leader.script = lambda _, context: context.abort(grpc.StatusCode.CANCELLED)
    read = await failure(client.kv(kv_pb2.GetRequest(key=b"k")))
    write = await failure(client.kv(kv_pb2.PutRequest(key=b"k")))
    assert (read.code(), write.code()) == (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.ABORTED)


@in_batches
async def test_a_node_that_stops_does_not_invite_the_retry_of_a_sent_write(
    follower: Follower,
) -> None:
    client, leader = follower
    [node] = [task for task in asyncio.all_tasks() if task.get_name() == "follower"]
    asking = asyncio.create_task(client.kv(kv_pb2.PutRequest(key=b"k"), seconds=DEADLINE_SECONDS))
    await leader.asked.wait()
    signal.raise_signal(signal.SIGTERM)
    await node
    assert (await failure(asking)).code() is grpc.StatusCode.ABORTED


@pytest.mark.parametrize(
    "read",
    [
        kv_pb2.GetRequest(key=b"k"),
        kv_pb2.TxnRequest(transaction={"operations": [{"get": {"key": b"k"}}]}),
    ],
)
async def test_a_read_can_be_retried_if_the_leader_disconnects(
    follower: Follower, read: Message
) -> None:
    client, leader = follower
    asking = asyncio.create_task(client.kv(read))
    await leader.asked.wait()
    await leader.stop()
    error = await failure(asking)
    assert error.code() is grpc.StatusCode.UNAVAILABLE
    info, retry = details(error)
    assert info.domain == "kvorum"
    assert retry is not None


@as_single_calls
async def test_a_cancelled_call_is_cancelled_at_the_leader(follower: Follower) -> None:
    client, leader = follower
    ended = asyncio.Event()

    async def script(request: Any, context: Any) -> Message:
        try:
            return await asyncio.Future()
        finally:
            ended.set()

    leader.script = script
    asking = asyncio.create_task(client.kv(kv_pb2.PutRequest(key=b"k")))
    await leader.asked.wait()
    asking.cancel()
    async with asyncio.timeout(DEADLINE_SECONDS):
        await ended.wait()


@in_batches
async def test_a_leader_without_a_known_address_counts_as_no_leader(
    follower: Follower,
) -> None:
    """The node does not know the leader's address before it has the log entry with it."""
    client, _ = follower
    stream = await be_followed(client, leader=9)
    error = await failure(client.kv(kv_pb2.PutRequest(key=b"k")))
    assert details(error)[0].reason == "NO_LEADER"
    session = client.session()
    await session.write(kv_pb2.SessionRequest())
    leadership = (await session.read()).leadership
    assert (leadership.term, leadership.leader, leadership.address) == (16, "", "")
    session.cancel()
    stream.cancel()


@pytest.fixture
def _small_budgets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_CALL_BYTES_UNDER_WAY", 4 * limits.MIB)
    monkeypatch.setattr(limits, "MAX_REPLY_BYTES_UNDER_WAY", 4 * limits.MIB)


@pytest.mark.usefixtures("_small_budgets")
@in_batches
async def test_unread_relayed_replies_are_limited_and_do_not_block_writes(
    follower: Follower,
) -> None:
    client, leader = follower

    async def script(request: Any, context: Any) -> Message:
        if isinstance(request, kv_pb2.PutRequest):
            return kv_pb2.PutResponse(revision=1)
        return kv_pb2.GetResponse(record={"value": bytes(10 * limits.MIB)})

    leader.script = script
    get: Any = client.channel.unary_stream("/kvorumpb.v1.KV/Get")
    put: Any = client.channel.unary_unary("/kvorumpb.v1.KV/Put")
    unread = get(b"", metadata=addressed_to("n2"))
    await unread.initial_metadata()
    large = kv_pb2.PutRequest(key=b"k", value=bytes(3 * limits.MIB)).SerializeToString()
    assert await put(large, metadata=addressed_to("n2"))
    error = await failure(get(b"", metadata=addressed_to("n2")).read())
    assert details(error)[0].reason == "OVERLOADED"
    unread.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("member", ["", "n2"], ids=["forwarded", "relayed"])
@in_batches
async def test_a_write_is_not_applied_by_another_node_at_the_leaders_address(
    follower: Follower, tmp_path_factory: pytest.TempPathFactory, member: str
) -> None:
    """The link is like a host name: a new target only affects new connections."""
    client, leader = follower
    foreign, moved = free_ports(2)
    await leader.stop()
    name = Link(int(leader.address.rpartition(":")[2]), foreign)
    leader.address, leader.script = f"127.0.0.1:{moved}", fails_with(LimitExceeded("the leader"))
    await leader.start()
    put = client.channel.unary_unary("/kvorumpb.v1.KV/Put", kv_pb2.PutRequest.SerializeToString)

    async def until_refused(text: str) -> None:
        async with asyncio.timeout(DEADLINE_SECONDS):
            while True:
                call = put(kv_pb2.PutRequest(key=b"k"), metadata=addressed_to(member))
                if text in ((await failure(call)).details() or ""):
                    return
                await asyncio.sleep(0.05)

    async with name, serving(config_at(tmp_path_factory.mktemp("foreign"), foreign)) as (other, _):
        await until_serving(other)
        await until_refused("leads to another node")
        name.target_port = moved
        await until_refused("the leader")
