"""A thread that makes one call at a time talks to the node itself, with the same guarantees."""

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest.mock import patch

import pytest

import kvorum
from kvorum import (
    ClientForgotten,
    Closed,
    DeadlineExceeded,
    InvalidArgument,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    SyncKV,
)
from kvorum._base.platform import grpc_stream
from kvorum._base.threads.loop_thread import LoopThread
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._transport.cluster import advice, blocking_sessions, blocking_timer
from kvorum._transport.cluster.blocking_channels import BlockingChannels
from kvorum._transport.cluster.blocking_timer import BlockingTimer
from kvorumpb.v1.kv_pb2 import Leadership, SessionResponse
from tests.support.client.backends import backend_of, has_blocking_session, leader_session
from tests.support.client.fake_server import FakeNode, Nodes, first, silent, succeed, target_of
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.programs import run_program

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _open_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocking_sessions, "START_SECONDS", 0.0)
    monkeypatch.setattr(blocking_sessions, "REOPEN_SECONDS", 0.0)
    monkeypatch.setattr(blocking_sessions, "LOOP_TURN_SECONDS", 3600.0)
    monkeypatch.setattr(blocking_sessions, "IDLE_SECONDS", 3600.0)


@pytest.fixture
def handed_over(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The coroutines that callers have passed to the event loop of a store."""
    passed, call = [], LoopThread.call
    monkeypatch.setattr(LoopThread, "call", lambda *all: passed.append(all[1]) or call(*all))
    return passed


@pytest.fixture
async def busy(nodes: Nodes, handed_over: list[object]) -> AsyncIterator[SyncKV]:
    """A store whose last write has used a blocking session."""
    kv = await asyncio.to_thread(kvorum.open_sync, target_of(nodes[0]), timeout=60)
    await until_direct(kv, handed_over)
    yield kv
    await asyncio.to_thread(kv.close)
    await eventually(lambda: not nodes[0].open_streams)


async def until_direct(kv: SyncKV, handed_over: list[object]) -> None:
    """Write until a call has used a blocking session."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while True:
            handed_over.clear()
            await asyncio.to_thread(kv.put, "a", 1)
            if not handed_over:
                return


def origin(node: FakeNode, index: int = -1) -> tuple[int, int, int]:
    sent = node.calls[index].put.origin
    return sent.client_id, sent.sequence, sent.acknowledged


async def test_calls_and_final_errors_need_no_event_loop(
    nodes: Nodes, busy: SyncKV, handed_over: list[object]
) -> None:
    n1 = nodes[0]
    client, sequence, _ = origin(n1)
    n1.script = first(lambda _: PermissionDenied("not for you"))
    with pytest.raises(PermissionDenied, match="not for you"):
        await asyncio.to_thread(busy.put, "a", 2)
    assert (await asyncio.to_thread(busy.get, "a")).value == "value of a"
    await asyncio.to_thread(busy.put, "a", 3)
    assert origin(n1) == (client, sequence + 2, sequence + 1)
    assert handed_over == []


@pytest.mark.parametrize("loss", ["broken stream", "unknown outcome", "silent leader"])
async def test_a_lost_write_is_retried_with_its_origin(
    nodes: Nodes, busy: SyncKV, loss: str
) -> None:
    n1, n2, _ = nodes
    before = len(n1.calls)
    n1.script = first((lambda _: OutcomeUnknown("lost")) if loss == "unknown outcome" else silent)
    n1.lead(term=1, members=nodes)
    writing = asyncio.create_task(asyncio.to_thread(busy.put, "a", 2))
    await eventually(lambda: len(n1.calls) > before)
    if loss == "broken stream":
        n1.break_streams()
    elif loss == "silent leader":
        n2.lead(term=2)
    await writing
    sent = origin(n1, before)
    assert [origin(n2, 0) if loss == "silent leader" else origin(n1, before + 1)] == [sent]


async def test_other_writes_acknowledge_a_blocking_one_only_after_its_end(
    nodes: Nodes, busy: SyncKV
) -> None:
    """Earlier, they would make its retry fail. Afterwards, they are the fence against it."""
    n1, before = nodes[0], len(nodes[0].calls)
    n1.script = first(silent)
    abandoned = asyncio.create_task(asyncio.to_thread(busy.put, "a", 2, timeout=3))
    await eventually(lambda: len(n1.calls) > before)
    client, sequence, _ = origin(n1)
    await asyncio.to_thread(busy.put, "b", 1)
    assert origin(n1) == (client, sequence + 1, sequence - 1)
    with pytest.raises(DeadlineExceeded):
        await abandoned
    await asyncio.to_thread(busy.put, "a", 3)
    assert origin(n1) == (client, sequence + 2, sequence + 1)


@pytest.mark.parametrize("error", [Overloaded("busy"), ClientForgotten("who?")], ids=repr)
async def test_a_refused_write_is_retried(nodes: Nodes, busy: SyncKV, error: Exception) -> None:
    before = len(nodes[0].calls)
    nodes[0].script = first(lambda _: error)
    await asyncio.to_thread(busy.put, "a", 2)
    assert len(nodes[0].calls) == before + 2


async def test_an_overloaded_node_gets_no_new_connection(
    nodes: Nodes, busy: SyncKV, handed_over: list[object]
) -> None:
    opened, nodes[0].script = nodes[0].sessions_opened, first(lambda _: Overloaded("busy"))
    await asyncio.to_thread(busy.put, "a", 2)
    await until_direct(busy, handed_over)
    assert nodes[0].sessions_opened == opened


@pytest.mark.parametrize("call", [lambda kv: kv.put("a", 2), lambda kv: kv.get("a")])
async def test_a_slow_call_is_not_sent_again(
    nodes: Nodes, busy: SyncKV, call: Callable[[SyncKV], object]
) -> None:
    """A retry would repeat the work, and that of a write would get only the stored results."""
    n1, n2, _ = nodes
    before, asked, n1.script = len(n1.calls), n2.sessions_opened, silent
    n1.lead(term=1, members=nodes)
    calling = asyncio.create_task(asyncio.to_thread(call, busy))
    await eventually(lambda: n2.sessions_opened > asked)  # the client has lost its patience
    await eventually(lambda: len(n1.calls) > before)
    n1.answer(n1.calls[-1])
    await calling
    assert len(n1.calls) == before + 1


async def test_a_read_leaves_a_silent_leader_for_its_successor(nodes: Nodes, busy: SyncKV) -> None:
    n1, n2, _ = nodes
    n1.script = silent
    n1.lead(term=1, members=nodes)
    n2.lead(term=2)
    assert (await asyncio.to_thread(busy.get, "b")).value == "value of b"


async def test_a_stale_read_leaves_a_silent_leader(nodes: Nodes, busy: SyncKV) -> None:
    nodes[0].script = silent
    nodes[0].lead(term=1, members=nodes)
    assert await asyncio.to_thread(busy.get, "a", consistency="stale")


async def test_reads_go_to_the_advised_follower_until_it_is_silent(
    nodes: Nodes, busy: SyncKV, handed_over: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, n2, _ = nodes
    monkeypatch.setattr(advice, "ADVICE_SECONDS", 3600.0)
    leadership = Leadership(term=1, leader="n1", address=n1.address, read_from=n2.address)
    leadership.members.extend(node.address for node in nodes)
    n1.say(SessionResponse(leadership=leadership))
    while handed_over or not n2.calls:
        handed_over.clear()
        await asyncio.to_thread(busy.get, "a")
        assert len(n1.calls) < 2000
    n2.script = silent
    assert (await asyncio.to_thread(busy.get, "b")).value == "value of b"


async def test_writes_go_to_a_follower_that_forwards_until_it_is_silent(
    nodes: Nodes, busy: SyncKV, handed_over: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, n2, _ = nodes
    monkeypatch.setattr(advice, "ADVICE_SECONDS", 3600.0)
    n2.on_register = succeed
    leadership = Leadership(term=1, leader="n1", address=n1.address, read_from=n2.address)
    leadership.members.extend(node.address for node in nodes)
    n1.say(SessionResponse(leadership=leadership))
    while handed_over or not n2.calls:
        handed_over.clear()
        await asyncio.to_thread(busy.put, "a", 1)
        assert len(n1.calls) < 2000
    n2.script = silent
    await asyncio.to_thread(busy.put, "b", 2)
    assert n1.calls[-1].put == n2.calls[-1].put


async def test_a_write_ends_at_its_deadline(nodes: Nodes, busy: SyncKV) -> None:
    nodes[0].script = silent
    with pytest.raises(DeadlineExceeded, match=r"within 0\.2 s") as raised:
        await asyncio.to_thread(busy.put, "a", 2, timeout=0.2)
    assert raised.value.maybe_applied


async def test_closing_ends_a_waiting_write(nodes: Nodes, busy: SyncKV) -> None:
    before, nodes[0].script = len(nodes[0].calls), silent
    writing = asyncio.create_task(asyncio.to_thread(busy.put, "a", 2))
    await eventually(lambda: len(nodes[0].calls) > before)
    await asyncio.to_thread(busy.close)
    with pytest.raises(Closed) as raised:
        await writing
    assert raised.value.maybe_applied


def timer_of(kv: SyncKV) -> BlockingTimer:
    return backend_of(kv)._connections.blocking.timer


class Clock:
    """The time of the blocking sessions, which passes only when a test adds to it."""

    def __init__(self) -> None:
        self.now = float(int(time.monotonic()))


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch, _open_early: None) -> Clock:
    clock = Clock()
    monkeypatch.setattr(blocking_sessions, "START_SECONDS", 0.05)
    monkeypatch.setattr(blocking_sessions, "LOOP_TURN_SECONDS", 5.0)
    for module in (blocking_sessions, blocking_timer):
        monkeypatch.setattr(module, "monotonic", lambda: clock.now)
    return clock


async def test_a_worker_with_one_call_in_a_second_has_a_session(
    nodes: Nodes, clock: Clock, handed_over: list[object]
) -> None:
    """Each fifth call keeps the stream of the event loop from being idle."""
    with kvorum.open_sync(target_of(nodes[0]), timeout=60) as kv:
        while not has_blocking_session(backend_of(kv)):
            clock.now += 1
            await asyncio.to_thread(kv.put, "a", 1)
        await until_direct(kv, handed_over)
        handed_over.clear()
        for _ in range(10):
            clock.now += 1
            await asyncio.to_thread(kv.put, "a", 1)
        assert len(handed_over) == 2


async def test_scripts_and_rare_requests_open_no_connection(nodes: Nodes, clock: Clock) -> None:
    with kvorum.open_sync(target_of(nodes[0]), timeout=60) as kv:
        for pause in (10, 0.01, 0.01) * 5:
            clock.now += pause
            await asyncio.to_thread(kv.put, "a", 1)
            assert not has_blocking_session(backend_of(kv))


async def test_a_new_leader_gets_a_session_only_after_a_pause(
    nodes: Nodes, clock: Clock, handed_over: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, n2, _ = nodes
    monkeypatch.setattr(blocking_sessions, "START_SECONDS", 0.0)
    monkeypatch.setattr(blocking_sessions, "REOPEN_SECONDS", 1.0)
    with kvorum.open_sync(target_of(n1), timeout=60) as kv:
        await until_direct(kv, handed_over)
        n2.lead(term=2)
        n1.follow(n2, term=2)
        await eventually(lambda: not has_blocking_session(backend_of(kv)))
        for _ in range(20):
            await asyncio.to_thread(kv.put, "a", 1)
            assert not has_blocking_session(backend_of(kv))
        clock.now += 2
        await until_direct(kv, handed_over)


async def test_a_relayed_store_opens_no_connection(nodes: Nodes) -> None:
    """A load balancer could pass it to another node, whose silence nothing would report."""
    n1, n2, _ = nodes
    await n2.stop()
    n1.lead(term=2, address=n2.address)  # The client cannot use this address.
    with kvorum.open_sync(target_of(n1), timeout=60) as kv:
        for _ in range(5):
            await asyncio.to_thread(kv.put, "a", 1)
            assert leader_session(kv).member == n1.name
            assert not has_blocking_session(backend_of(kv))


async def test_sessions_that_serve_no_call_become_rare(nodes: Nodes, clock: Clock) -> None:
    """This happens if a node has no room for them."""
    n1, real = nodes[0], BlockingChannels.open
    with (
        patch.object(BlockingChannels, "open", autospec=True, side_effect=real) as opening,
        kvorum.open_sync(target_of(n1), timeout=60) as kv,
    ):
        await asyncio.to_thread(kv.put, "a", 1)
        n1._leadership.cluster_id = "other"  # for new streams
        for _ in range(100):
            clock.now += 1
            timer_of(kv).check_by(-math.inf)  # The event loop has the real time.
            await asyncio.to_thread(kv.put, "a", 1)
    assert 2 <= opening.call_count <= 4


async def test_calls_rarely_wake_the_event_loop(
    nodes: Nodes, clock: Clock, handed_over: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocking_sessions, "START_SECONDS", 0.0)
    checks, check = [], BlockingTimer.check
    monkeypatch.setattr(BlockingTimer, "check", lambda timer: checks.append(1) or check(timer))
    with kvorum.open_sync(target_of(nodes[0]), timeout=60) as kv:
        await until_direct(kv, handed_over)
        checks.clear()
        for _ in range(50):
            await asyncio.to_thread(kv.get, "a")
        assert len(checks) < 25
        clock.now += 1
        await eventually(lambda: clock.now + 3000 < timer_of(kv)._due < math.inf)  # its idle time


async def test_a_session_ends_with_the_leadership_of_its_node(nodes: Nodes, busy: SyncKV) -> None:
    n1, n2, _ = nodes
    n2.lead(term=2)
    n1.follow(n2, term=2)
    await eventually(lambda: not n1.open_streams)


async def test_a_write_to_a_stopped_cluster_is_known_not_to_be_applied(
    nodes: Nodes, busy: SyncKV
) -> None:
    await nodes[0].stop()
    await eventually(lambda: not has_blocking_session(backend_of(busy)))
    with pytest.raises(kvorum.KvorumError) as raised:
        await asyncio.to_thread(busy.put, "a", 2, timeout=0.2)
    assert not raised.value.maybe_applied


async def test_an_idle_session_ends(
    nodes: Nodes, busy: SyncKV, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert nodes[0].open_streams == 2
    monkeypatch.setattr(blocking_sessions, "IDLE_SECONDS", 0.2)
    await asyncio.to_thread(busy.get, "a")
    await eventually(lambda: nodes[0].open_streams == 1)


async def test_other_internals_of_grpc_cost_only_speed(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(grpc_stream, "_cygrpc", object())

    def use() -> list[object]:
        with kvorum.open_sync(target_of(nodes[0])) as kv:
            return [kv.get("a").value for _ in range(6)]

    with caplog.at_level(logging.INFO, "kvorum.client"):
        assert await asyncio.to_thread(use) == ["value of a"] * 6
    assert "blocking calls go through the event loop" in caplog.text


@pytest.mark.parametrize(("setting", "streams"), [("0", 1), ("1", 2)])
async def test_a_variable_turns_the_sessions_off(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, setting: str, streams: int
) -> None:
    monkeypatch.setenv("KVORUM_BLOCKING_SESSIONS", setting)

    with kvorum.open_sync(target_of(nodes[0]), timeout=60) as kv:
        for number in range(10):
            await asyncio.to_thread(kv.put, "a", number)
        assert has_blocking_session(backend_of(kv)) == (streams == 2)
        await eventually(lambda: nodes[0].open_streams == streams)


def test_a_wrong_value_of_the_variable_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVORUM_BLOCKING_SESSIONS", "off")
    with pytest.raises(InvalidArgument, match="KVORUM_BLOCKING_SESSIONS must be 1 or 0, not 'off'"):
        kvorum.open_sync("memory:").close()


@pytest.mark.slow
def test_a_grpcio_without_the_private_modules_serves_owner_and_guest(tmp_path: Path) -> None:
    """The owner needs a server, and the guest needs a channel, a poller and a blocking session."""
    program = """
import grpc.aio, io, logging
for name in ("_cython.cygrpc", "aio._channel", "aio._server"):
    sys.modules[f"grpc.{name}"] = None
import kvorum
log = io.StringIO()
logging.basicConfig(stream=log, level=logging.INFO)
with kvorum.open_sync(target) as owner, kvorum.open_sync(target, timeout=30) as guest:
    with guest.watch("n") as watch:
        while "blocking calls go through the event loop" not in log.getvalue():
            guest.delete("other")  # A get would be answered from a copy.
        print(guest.add("n"), next(watch).entry.value, owner.get("n").value)
"""
    assert run_program(program, tmp_path) == ["1 1 1"]


BUSY = """
import random, signal, kvorum
from kvorum._transport.cluster import blocking_sessions
from kvorum._base.threads.loop_thread import LoopThread
blocking_sessions.START_SECONDS = blocking_sessions.REOPEN_SECONDS = 0
kv = kvorum.open_sync(target, timeout=60)
passed, call = [], LoopThread.call
LoopThread.call = lambda *all: passed.append(1) or call(*all)

def until_direct(work):
    for _ in range(10_000):
        passed.clear()
        result = work()
        if not passed:
            return result
    raise AssertionError("no call has used a blocking session")
"""


@pytest.mark.slow
def test_signals_and_forks_leave_the_store_usable(three_nodes: LocalCluster) -> None:
    """An interrupted session must be closed completely, or gRPC would not work in the child."""
    program = """
import warnings
# A signal can arrive between the creation of a coroutine and its start.
warnings.filterwarnings("ignore", "coroutine .* was never awaited")
class Interrupt(BaseException): pass
def interrupt(*_):
    kv.get("other")
    raise Interrupt
signal.signal(signal.SIGALRM, interrupt)
random.seed(1)
large = "x" * 3_000_000
kv.put("large", large)
for _ in range(30):
    until_direct(lambda: kv.put("a", 1))
    try:
        signal.setitimer(signal.ITIMER_REAL, random.uniform(0.0001, 0.003))
        while kv.get("a").value == 1:
            pass
    except Interrupt:
        pass
print(until_direct(lambda: kv.get("large")).value == large)
forked(lambda: until_direct(lambda: kv.get("a")).value)
print(until_direct(lambda: kv.get("a")).value)
"""
    assert run_program(BUSY + program, three_nodes.target) == ["True", "child 1", "1"]


@pytest.mark.slow
@pytest.mark.asyncio(loop_scope="session")
async def test_each_write_is_applied_once_while_leaders_are_killed(
    three_nodes: LocalCluster, handed_over: list[object]
) -> None:
    sums, direct, stopping = [], [], False

    def count() -> None:
        with kvorum.open_sync(three_nodes.target, timeout=60) as kv:
            while not stopping:
                handed_over.clear()
                sums.append(kv.add("n"))
                direct.append(not handed_over)

    counting = asyncio.create_task(asyncio.to_thread(count))
    try:
        for _ in range(3):
            direct.clear()
            await eventually(lambda: sum(direct) > 20)
            leader = await three_nodes.leader()
            three_nodes.kill(leader)
            await three_nodes.restart(leader)
    finally:
        stopping = True
        await counting
    assert sums == list(range(1, len(sums) + 1))
