"""What a store asks of the nodes when its leader changes. All stores do this at the same moment."""

import asyncio
import socket
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from contextvars import ContextVar
from pathlib import Path

import pytest

import kvorum
from kvorum import KV
from kvorum._base.platform.poller_socket import PollerSocket
from kvorum._transport.cluster import known_node, leader_search
from kvorum._transport.cluster.known_node import KnownNode
from kvorum._transport.cluster.leader_search import LeaderSearch
from tests.support.client.backends import backend_of, leader_session, sessions_of
from tests.support.client.fake_server import FakeNode, Nodes, not_leader, silent, target_of
from tests.support.eventually import eventually
from tests.support.node.returning import returning_node
from tests.support.programs import run_program

type Attempts = Counter[str]


@pytest.fixture
def attempts(monkeypatch: pytest.MonkeyPatch) -> Attempts:
    """The streams that stores have begun, by their address, or as "relay"."""
    counts, begin = Counter[str](), LeaderSearch._open

    def count(search: LeaderSearch, node: KnownNode, now: float) -> None:
        counts["relay" if node.member else node.address] += 1
        begin(search, node, now)

    monkeypatch.setattr(LeaderSearch, "_open", count)
    return counts


@pytest.fixture
async def idle(nodes: Nodes, attempts: Attempts) -> AsyncIterator[KV]:
    """A store that has only its stream to n1."""
    async with kvorum.open(target_of(*nodes), timeout=60) as kv:
        await kv.put("a", 1)
        await eventually(lambda: len(sessions_of(backend_of(kv))) == 1)
        await eventually(lambda: [node.open_streams for node in nodes] == [1, 0, 0])
        attempts.clear()
        yield kv


async def until_led_by(kv: KV, node: FakeNode) -> None:
    await eventually(lambda: (way := leader_session(kv)) and way.address == node.address)


async def test_a_handover_costs_one_stream(
    nodes: Nodes, idle: KV, attempts: Attempts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A call waits, and the new leader is slow because all clients connect to it."""
    n1, n2, _ = nodes
    monkeypatch.setattr(leader_search, "PATIENCE_SECONDS", 3600.0)
    n2.greeting = False
    n1.follow(n2, term=2)
    await eventually(lambda: n2.open_streams)
    writing = asyncio.create_task(idle.put("a", 2))
    await asyncio.wait([writing], timeout=0.3)
    n2.lead(term=2)
    await writing
    assert attempts == {n2.address: 1}


async def test_a_new_leader_that_stays_silent_is_not_awaited_forever(
    nodes: Nodes, idle: KV
) -> None:
    n1, n2, n3 = nodes
    n1.script, n2.greeting = not_leader(n2), False
    n3.lead(term=3)
    n1.follow(n2, term=2)
    await eventually(lambda: n2.open_streams)
    await idle.put("a", 2)
    assert len(n3.calls) == 1


async def test_an_idle_store_hears_of_the_next_leader_from_one_node(
    nodes: Nodes, idle: KV, attempts: Attempts
) -> None:
    n1, n2, n3 = nodes
    await n1.stop()
    await eventually(lambda: any(one.is_open for one in sessions_of(backend_of(idle))))
    await eventually(lambda: n2.open_streams or n3.open_streams)
    asked, other = (n2, n3) if n2.open_streams else (n3, n2)
    asked.lead(term=2)
    await until_led_by(idle, asked)
    assert (attempts[asked.address], attempts[other.address], attempts["relay"]) == (1, 0, 0)


async def test_a_waiting_call_does_not_keep_dialling_a_dead_leader(
    nodes: Nodes, idle: KV, attempts: Attempts, monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, n2, n3 = nodes
    monkeypatch.setattr(known_node, "SLOW_PACE_SECONDS", 3600.0)
    for node in (n2, n3):
        node.follow(None, term=2)
    await n1.stop()
    writing = asyncio.create_task(idle.put("a", 2))
    await eventually(lambda: attempts[n1.address] and n2.open_streams and n3.open_streams)
    await eventually(lambda: [one.is_open for one in sessions_of(backend_of(idle))] == [True] * 2)
    before = attempts[n1.address]
    await asyncio.wait([writing], timeout=0.3)
    assert attempts[n1.address] == before
    n2.follow(n1, term=3)
    await eventually(lambda: attempts[n1.address] > before)  # An election is a reason to dial.
    n2.lead(term=4)
    await writing


async def ask_for_pause(kv: KV, leader: FakeNode, seconds: float) -> None:
    leader.pause_ms = int(seconds * 1000)
    leader.lead(term=2)
    await eventually(lambda: leader_session(kv).leadership.pause_ms)


@pytest.mark.parametrize("is_killed", [False, True])
async def test_in_a_crowd_only_a_call_makes_a_store_connect_at_once(
    nodes: Nodes, idle: KV, attempts: Attempts, is_killed: bool
) -> None:
    n1, n2, n3 = nodes
    await ask_for_pause(idle, n1, 3600)
    n2.lead(term=3)
    n3.follow(n2, term=3)
    if is_killed:
        await n1.stop()
    else:
        n1.follow(n2, term=3)
    await eventually(lambda: leader_session(idle) is None)
    await asyncio.sleep(0.2)
    assert not attempts
    await idle.put("a", 2)
    assert len(n2.calls) == attempts[n2.address] == 1


async def test_an_idle_store_finds_the_next_leader_after_its_pause(nodes: Nodes, idle: KV) -> None:
    n1, n2, n3 = nodes
    await ask_for_pause(idle, n1, 0.2)
    n2.lead(term=3)
    n3.follow(n2, term=3)
    await n1.stop()
    await until_led_by(idle, n2)


async def test_in_a_crowd_a_waiting_call_asks_one_follower(
    nodes: Nodes, idle: KV, attempts: Attempts, monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, n2, n3 = nodes
    monkeypatch.setattr(leader_search, "MAX_CALL_PAUSE_SECONDS", 3600.0)
    monkeypatch.setattr(LeaderSearch, "pace_seconds", known_node.PACE_SECONDS)
    await ask_for_pause(idle, n1, 3600)
    for node in (n2, n3):
        node.follow(n1, term=2)
    await n1.stop()
    await eventually(lambda: leader_session(idle) is None)
    writing = asyncio.create_task(idle.put("a", 2))
    await eventually(lambda: attempts[n1.address] and (n2.open_streams or n3.open_streams))
    await asyncio.wait([writing], timeout=0.7)
    asked = n2 if n2.open_streams else n3
    assert attempts == {n1.address: 1, asked.address: 1}
    asked.lead(term=3)
    await writing


@pytest.mark.parametrize("problem", ["frozen", "cut off", "stopped"])
async def test_in_a_crowd_a_useless_follower_does_not_hide_the_next_leader(
    nodes: Nodes, idle: KV, problem: str
) -> None:
    n1, n2, n3 = nodes
    await ask_for_pause(idle, n1, 0.3)
    for node in (n2, n3):
        node.follow(None, term=3)
        node.greeting = problem != "frozen"
    await n1.stop()
    writing = asyncio.create_task(idle.put("a", 2))
    await eventually(lambda: n2.open_streams or n3.open_streams)
    asked, other = (n2, n3) if n2.open_streams else (n3, n2)
    other.greeting = True
    other.lead(term=4)
    if problem == "stopped":
        await asked.stop()
    await writing
    assert len(other.calls) == 1


async def test_in_a_crowd_earlier_failures_of_the_followers_do_not_hide_a_frozen_leader(
    nodes: Nodes, idle: KV
) -> None:
    """A failure stays the last news of a node that has restarted since."""
    n1, n2, n3 = nodes
    await ask_for_pause(idle, n1, 3600)
    for node in (n2, n3):
        node.follow(n2, term=3)
        backend_of(idle)._connections.cluster.endpoints[node.address].note_failure()
    n1.script = silent
    writing = asyncio.create_task(idle.put("a", 2, timeout=300))
    await eventually(lambda: n2.calls)
    await writing


async def test_in_a_crowd_a_call_tries_the_leader_again_whose_connections_broke(
    nodes: Nodes, idle: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A watch has reported the failure, and the followers still name this leader."""
    n1, n2, n3 = nodes
    monkeypatch.setattr(leader_search, "MAX_CALL_PAUSE_SECONDS", 3600.0)
    monkeypatch.setattr(LeaderSearch, "pace_seconds", known_node.PACE_SECONDS)
    await ask_for_pause(idle, n1, 3600)
    for node in (n2, n3):
        node.follow(n1, term=2)
    n1.break_streams()
    await eventually(lambda: leader_session(idle) is None)
    backend_of(idle)._connections.cluster.endpoints[n1.address].note_failure()
    writing = asyncio.create_task(idle.put("a", 2, timeout=300))
    await eventually(writing.done)
    await writing


@pytest.mark.slow
@pytest.mark.parametrize("is_named", [False, True])
async def test_no_pause_takes_more_than_half_of_a_timeout(
    nodes: Nodes, idle: KV, monkeypatch: pytest.MonkeyPatch, is_named: bool
) -> None:
    """The node that the store asks first is frozen: a follower, or a leader that was named."""
    n1, n2, n3 = nodes
    monkeypatch.setattr(leader_search, "MAX_CALL_PAUSE_SECONDS", 3600.0)
    monkeypatch.setattr(LeaderSearch, "pace_seconds", known_node.PACE_SECONDS)
    await ask_for_pause(idle, n1, 3600)
    n2.greeting = n3.greeting = False
    if is_named:
        n1.follow(n2, term=3)
        await eventually(lambda: leader_session(idle) is None)
    await n1.stop()
    writing = asyncio.create_task(idle.put("a", 2, timeout=4))
    await eventually(lambda: n2.open_streams or n3.open_streams)
    other = n3 if n2.open_streams else n2
    other.greeting = True
    other.lead(term=4)
    await writing


@pytest.mark.slow
async def test_in_a_crowd_a_blocking_call_leaves_a_frozen_leader_in_time(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Slow answers have extended the patience beyond the timeout."""
    n1, n2, n3 = nodes
    monkeypatch.setattr("kvorum._transport.cluster.patience._MARGIN", 1e9)
    monkeypatch.setattr("kvorum._transport.cluster.blocking_sessions.LOOP_TURN_SECONDS", 3600.0)
    monkeypatch.setattr(leader_search, "MAX_CALL_PAUSE_SECONDS", 3600.0)
    monkeypatch.setattr(LeaderSearch, "pace_seconds", known_node.PACE_SECONDS)
    n1.pause_ms = 3_600_000
    n1.lead(term=2)
    kv = await asyncio.to_thread(kvorum.open_sync, target_of(*nodes), timeout=60)
    try:
        while not n1.calls or n1.calls[-1].id != 2 or n1.open_streams < 2:
            await asyncio.to_thread(kv.get, "a")  # until a blocking session has served two calls
        n1.script = silent
        for node in (n2, n3):
            node.follow(n2, term=3)
        await asyncio.to_thread(kv.get, "a", timeout=4)
    finally:
        await asyncio.to_thread(kv.close)


async def test_a_node_asks_for_a_longer_pause_with_each_further_session(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.services.kv.INVITED_SESSIONS", 1)
    monkeypatch.setattr("kvorum_node.services.kv.MAX_PAUSE_MS", 70)
    pauses = []
    async with returning_node(tmp_path) as node, AsyncExitStack() as stack:
        for _ in range(5):
            kv = await stack.enter_async_context(kvorum.open(node.address, timeout=60))
            await kv.get("a")
            pauses.append(leader_session(kv).leadership.pause_ms)
    assert pauses == [0, 0, 30, 60, 70]


async def test_the_stream_that_a_call_opens_does_not_keep_its_context(
    nodes: Nodes, idle: KV
) -> None:
    """A variable of the context can refer to the store, which would then never be dropped."""
    n1, n2, _ = nodes
    variable = ContextVar[bool]("variable")
    n2.lead(term=2)
    n1.script = not_leader()
    n1.follow(None, term=2)
    await eventually(lambda: leader_session(idle) is None)

    async def view() -> None:
        variable.set(True)
        await idle.put("a", 2)

    await asyncio.create_task(view())
    assert [task for task in asyncio.all_tasks() if variable in task.get_context()] == []


@pytest.mark.slow
@pytest.mark.parametrize("beginning", ["", "import gevent.monkey; gevent.monkey.patch_all()"])
async def test_an_event_of_grpc_does_not_wake_all_stores(nodes: Nodes, beginning: str) -> None:
    """The further stores also work while the first ones are blocked or closed, and after forks."""
    program = """
import kvorum
from kvorum._base.platform import primitives
from kvorum._base.platform.poller_socket import PollerSocket

readers, recv = set(), PollerSocket.recv
PollerSocket.recv = lambda *all: readers.add(primitives.thread_id()) or recv(*all)
stores = []
for _ in range(10):
    stores.append(kvorum.open_sync(target, timeout=30))
    stores[-1].put("a", 1)
print(0 < len(readers) <= 3)

gate = primitives.SimpleQueue()

async def block(kv):
    gate.get()

blocked = [kv.submit(block) for kv in stores[:2]]
print(stores[-1].get("a").value)
for _ in blocked:
    gate.put(None)
for kv in stores[:2]:
    kv.close()
print(stores[-2].get("b").value)
forked(lambda: {kv.get("c").value for kv in stores[2:]})
print({kv.get("d").value for kv in stores[2:]})
"""
    printed = await asyncio.to_thread(run_program, beginning + program, target_of(nodes[0]))
    assert printed == ["True", "value of a", "value of b", "child {'value of c'}", "{'value of d'}"]


def test_a_child_that_closes_the_socket_of_the_poller_leaves_that_of_its_parent_open(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """gRPC closes it in a child if another library had a channel at the fork."""
    parents, writer = socket.socketpair()
    with parents, writer:
        inherited = PollerSocket(fileno=parents.dup().detach())
        inherited._copy = parents
        with monkeypatch.context() as in_child:
            in_child.setattr("os.getpid", lambda: 0)
            inherited.close()
        writer.send(b"1")
        assert parents.recv(1) == b"1"
