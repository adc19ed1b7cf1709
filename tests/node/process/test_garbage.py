"""Watches count in the memory of a node, and the garbage collector does not scan many of them."""

import gc
import weakref

import pytest

import kvorum
from kvorum.limits import MIB
from kvorum_node.budget import WATCH_BYTES, WATCH_STREAM_BYTES, Budget, WatchMemory
from kvorum_node.process import garbage
from kvorum_node.services import watch as service
from kvorum_node.storage.memory_budget import MemoryBudget
from tests.support.eventually import eventually
from tests.support.node.node_group import NodeGroup

pytestmark = pytest.mark.slow


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> WatchMemory:
    monkeypatch.setattr(garbage, "_MIN_FROZEN_OBJECTS", 500)
    gc.collect()
    gc.freeze()
    return WatchMemory(1024 * MIB)


def test_many_watches_are_not_scanned_and_garbage_among_them_is_freed_later(
    memory: WatchMemory,
) -> None:
    freezer, cycle = garbage.WatchFreezer(memory), Cycle()
    objects: list[list[int]] = [[] for _ in range(6000)]
    freezer.check()
    assert len(gc.get_objects()) > len(objects), "a node with few watches freezes nothing"
    memory.reserve(100 * MIB)
    freezer.check()
    assert len(gc.get_objects()) < 1000
    leaked = weakref.ref(cycle)
    del cycle
    memory.release(100 * MIB)
    freezer.check()
    assert leaked() is None


def test_frozen_garbage_is_limited_while_the_watches_stay(
    memory: WatchMemory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(garbage, "_FREEZES_PER_COUNT", 1)
    monkeypatch.setattr(garbage, "_MAX_LEAKED_OBJECTS", 5000)
    memory.reserve(100 * MIB)
    freezer, alive = garbage.WatchFreezer(memory), weakref.WeakSet[Cycle]()
    for _ in range(12):
        cycles = [Cycle() for _ in range(1000)]
        alive.update(cycles)
        memory.release(50 * MIB)
        memory.reserve(50 * MIB)
        freezer.check()
    assert len(alive) <= 6000


def test_one_gib_has_room_for_ten_thousand_watches_beside_all_other_memory() -> None:
    memory = MemoryBudget.of(1024 * MIB)
    budget = Budget(memory.message_bytes)
    budget.watches.reserve(10_000 * (WATCH_STREAM_BYTES + WATCH_BYTES + 200))
    budget.watches.reserve(budget.watches.maximum_bytes - budget.watches.reserved_bytes)
    used = memory.log.total_bytes + memory.state.total_bytes + budget.watches.reserved_bytes
    for share in (budget.calls, budget.arrivals, budget.replies):
        used += share.take(share.maximum_bytes).size_bytes
    assert used <= (1024 - 100) * MIB, "the interpreter needs the rest"


@pytest.mark.asyncio(loop_scope="session")
async def test_a_watch_beyond_the_memory_is_refused_until_another_one_ends() -> None:
    async with NodeGroup(1) as nodes:
        memory = (await nodes.leader()).node.admission.watches
        memory.maximum_bytes = WATCH_STREAM_BYTES + 5 * WATCH_BYTES // 2
        async with kvorum.open(nodes[1].address, timeout=2) as kv, kv.watch("a") as first:
            async with kv.watch("b"):
                with pytest.raises(kvorum.Overloaded, match="raise the setting memory_bytes"):
                    await kv.watch("c").begin()
                assert await kv.put("a", 1) == (await anext(first)).revision
            await kv.watch("c").begin()
        await eventually(lambda: memory.reserved_bytes == 0)


@pytest.mark.asyncio(loop_scope="session")
async def test_a_frozen_stream_is_freed_after_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    ended: list[weakref.ref[object]] = []

    def fail_once(access: object) -> None:
        if not ended:
            ended.append(weakref.ref(access))
            gc.freeze()
            raise kvorum.Unavailable("the permissions have changed")

    async with NodeGroup(1) as nodes, kvorum.open(nodes[1].address) as kv, kv.watch("a") as watch:
        monkeypatch.setattr(service._Access, "require_unchanged", fail_once)
        assert await kv.put("a", 1) == (await anext(watch)).revision
        await eventually(lambda: ended[0]() is None)
