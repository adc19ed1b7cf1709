"""The load is the used part of the CPU time that a node can get, whatever limits this time."""

import asyncio
import json
import math
from pathlib import Path
from types import SimpleNamespace

import pytest

import kvorum
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.monitoring import node_status
from kvorum_node import load
from kvorum_node.load import cpu_limit
from kvorum_node.machine.listing import Listing
from kvorum_node.machine.tables import Table
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.watches.stream import WatchStream
from kvorumpb.v1.kv_pb2 import Call, IndexSelection, ListRequest
from tests.support import command_line
from tests.support.cluster.workload import until
from tests.support.eventually import eventually
from tests.support.node.calls import ask_one
from tests.support.node.driven_node import DrivenNode
from tests.support.node.node_group import NEWEST, NodeGroup


@pytest.mark.parametrize(
    ("ran", "stalled", "waited", "of_process", "cores", "quota", "expected"),
    [
        pytest.param(0.0, 0.0, 0.0, 0.0, 4, "max", 0.0, id="idle"),
        pytest.param(0.2, 0.8, 0.0, 0.2, 4, "max", 1.0, id="waiting for the disk"),
        pytest.param(0.5, 0.0, 0.0, 0.8, 4, "max", 0.5, id="half of a free core"),
        pytest.param(0.25, 0.0, 0.75, 0.3, 4, "max", 1.0, id="starved and never idle"),
        pytest.param(0.05, 0.4, 0.5, 0.1, 4, "max", 0.1, id="starved but mostly idle"),
        pytest.param(0.6, 0.0, 0.0, 0.8, 1, "max", 0.8, id="all threads on one core"),
        pytest.param(0.25, 0.0, 0.0, 0.32, 4, "40", 0.8, id="below a limit"),
        pytest.param(0.3, 0.0, 0.0, 0.5, 4, "40", 1.0, id="a burst above a limit"),
        pytest.param(0.5, 0.0, None, 0.8, 4, "max", 0.5, id="unknown waiting time"),
    ],
)
async def test_load(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    ran: float,
    stalled: float,
    waited: float | None,
    of_process: float,
    cores: int,
    quota: str,
    expected: float,
) -> None:
    """Each interval lasts for one simulated second, in which the node uses the given times."""
    for folder in ("proc/self", "proc/thread-self", "sys/fs/cgroup"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text("0::/\n")
    (tmp_path / "sys/fs/cgroup/cpu.max").write_text(f"{quota} 100\n")
    (tmp_path / "proc/self/status").write_text(f"Pid:\t1\nCpus_allowed:\t00,{2**cores - 1:08x}\n")
    loads: list[float] = []

    async def sleep(_: float) -> None:
        if len(loads) == 2:
            raise asyncio.CancelledError
        clocks.now += 1
        load.stalls.seconds += stalled
        if waited is not None:
            text = f"1 {round(clocks.now * waited * 1e9)} 1\n"
            (tmp_path / "proc/thread-self/schedstat").write_text(text)

    clocks = SimpleNamespace(
        now=0,
        monotonic=lambda: clocks.now,
        thread_time=lambda: clocks.now * ran,
        process_time=lambda: clocks.now * of_process,
    )
    monkeypatch.setattr(load, "time", clocks)
    monkeypatch.setattr(load, "asyncio", SimpleNamespace(sleep=sleep))
    with pytest.raises(asyncio.CancelledError):
        await load.measure_load(loads.append, tmp_path)
    assert loads == pytest.approx([expected, expected])


def test_only_repeated_waits_for_the_disk_are_long(monkeypatch: pytest.MonkeyPatch) -> None:
    clocks: SimpleNamespace = SimpleNamespace(now=0, waited=0, monotonic=lambda: clocks.now)
    monkeypatch.setattr(load, "time", clocks)
    monkeypatch.setattr(load, "waited_seconds", lambda: clocks.waited)
    monkeypatch.setattr(load.stalls, "seconds", 0)
    monkeypatch.setattr(load.stalls, "cpu_seconds", 0)
    waits = load.DiskWaits()

    def after(seconds: float, stalled: float = 0, for_core: float = 0, ran: float = 0) -> bool:
        load.stalls.cpu_seconds += ran
        clocks.now += seconds
        clocks.waited += for_core
        load.stalls.seconds += stalled
        return waits.are_long()

    assert not after(3, stalled=3), "one pause"
    assert not any(after(1, stalled=0.1) for _ in range(9)), "a small share"
    assert not any(after(1, stalled=0.8, for_core=0.8) for _ in range(9)), "too little CPU time"
    assert not any(after(1, stalled=0.4, ran=0.5) for _ in range(9)), "most rows are cached"
    for _ in range(2):
        assert not any(after(0.05, stalled=0.03) for _ in range(3))
        for period in (0.25, 0.5, 1, 2, 4, 4):
            assert after(0.05, stalled=0.03)
            assert [after(period - 0.1), after(0.2, stalled=0.2), after(0)] == [True, False, False]
        assert not after(1, stalled=0.03), "the cache is warm again"


@pytest.mark.parametrize(
    ("listing", "are_long"),
    [
        pytest.param(ListRequest(), False, id="keys"),
        pytest.param(ListRequest(range={"start": b"k", "end": b"k\0"}), True, id="one key"),
        pytest.param(ListRequest(index=IndexSelection(index="i"), count=True), False, id="count"),
        pytest.param(ListRequest(index=IndexSelection(index="i")), True, id="page of an index"),
    ],
)
async def test_scans_do_not_start_prefetching(
    monkeypatch: pytest.MonkeyPatch, listing: ListRequest, *, are_long: bool
) -> None:
    clocks: SimpleNamespace = SimpleNamespace(now=0, monotonic=lambda: clocks.now, thread_time=int)

    def slow_step(*_: object) -> bool:
        clocks.now += 1
        return True

    async with DrivenNode(voters=1) as node:
        await eventually(lambda: node.leads)
        monkeypatch.setattr(load, "time", clocks)
        monkeypatch.setattr(load, "waited_seconds", lambda: 0)
        monkeypatch.setattr(Listing, "step", slow_step)
        dispatcher, waits = Dispatcher(node.group), load.DiskWaits()
        for _ in range(4):
            assert not waits.are_long()
            with load.stalls:  # like a session
                await ask_one(dispatcher, Call(list=listing))
        assert (clocks.now, waits.are_long()) == (4, are_long)


async def test_the_disk_reads_of_calls_are_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only reads advance the simulated time, each by one second."""
    get = Table.get
    clocks: SimpleNamespace = SimpleNamespace(now=0, monotonic=lambda: clocks.now, thread_time=int)

    def slow_get(table: Table, key: bytes) -> bytes | None:
        clocks.now += 1
        return get(table, key)

    async with (
        NodeGroup(1) as group,
        kvorum.open(f"kvorum://{(await group.leader()).address}") as kv,
    ):
        monkeypatch.setattr(load, "time", clocks)
        monkeypatch.setattr(load.stalls, "seconds", 0)
        monkeypatch.setattr(Table, "get", slow_get)
        for key in "abc":
            await kv.put(key, 1, index_entries=[kvorum.IndexEntry("i", "same")])
        await kv.get("a")
        monkeypatch.setattr("kvorum_node.requests.reads.begin_slice", lambda *_: lambda: True)
        await kv.list(index="i")
        assert load.stalls.seconds == clocks.now >= 7


async def test_the_disk_reads_of_watches_are_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    add_changes = WatchStream._take_turn
    clocks: SimpleNamespace = SimpleNamespace(now=0, monotonic=lambda: clocks.now, thread_time=int)

    def slow_add_changes(*arguments):
        clocks.now += 1
        return add_changes(*arguments)

    async with (
        NodeGroup(1) as group,
        kvorum.open(f"kvorum://{(await group.leader()).address}") as kv,
        kv.watch("a") as changes,
    ):
        monkeypatch.setattr(load, "time", clocks)
        monkeypatch.setattr(load.stalls, "seconds", 0)
        monkeypatch.setattr(WatchStream, "_take_turn", slow_add_changes)
        await kv.put("a", 1)
        await anext(changes)
        assert load.stalls.seconds == clocks.now >= 1


@pytest.mark.slow
async def test_status_warns_of_a_high_load_that_the_peers_also_report() -> None:
    """An overloaded node may not answer. A high load is no problem, so scripts see no failure."""
    async with (
        NodeGroup(2, report=NEWEST) as group,
        ClusterAdmin([peer := group[2].address]) as admin,
    ):
        await group.leader()
        group[1].node.reports.announce_load(0.97)
        group[2].node.reports.announce_load(0.85)

        async def is_reported() -> bool:
            return node_status.loads([await admin.status(peer)]) == {"n1": 0.97, "n2": 0.85}

        await until(is_reported)
        status = (command_line.kvorum, "status", "--target", peer, "--timeout", "30")
        ran = await asyncio.to_thread(*status)
        facts = json.loads((await asyncio.to_thread(*status, "--json")).out)
    assert (ran.status, "n1 has a load of 97%" in ran.err, "n2" in ran.err) == (0, True, False)
    assert facts["loads"] == {"n1": 0.97, "n2": 0.85}
    assert "load" not in ran.out + str(facts["nodes"])


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("0::/", {"cpu.max": "40000 100000"}, 0.4),
        ("0::/", {"cpu.max": "max 100000"}, math.inf),
        ("0::/pod/a:b", {"pod/cpu.max": "50000 100000", "pod/a:b/cpu.max": "200000 100000"}, 0.5),
        (
            "3:cpuset:/x\n2:cpu,cpuacct:/docker/1",
            {"cpu/cpu.cfs_quota_us": "25000", "cpu/cpu.cfs_period_us": "100000"},
            0.25,
        ),
        ("1:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, math.inf),
    ],
)
def test_cpu_limit(tmp_path: Path, groups: str, files: dict[str, str], expected: float) -> None:
    assert cpu_limit(tmp_path) == math.inf
    paths = {tmp_path / "sys/fs/cgroup" / name: text for name, text in files.items()}
    for path, text in (paths | {tmp_path / "proc/self/cgroup": groups}).items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")
    assert cpu_limit(tmp_path) == expected
