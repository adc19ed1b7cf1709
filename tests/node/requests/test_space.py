"""Tests the alarms of nodes with little space, and the writes that are refused then."""

import asyncio
import threading
from collections.abc import Iterable
from contextlib import aclosing, closing
from pathlib import Path
from random import Random

import pytest

from kvorum._base.protocol.status import from_status
from kvorum.errors import QuotaExceeded, StorageError
from kvorum.limits import KIB, MIB
from kvorum_node.raft.types import NodeId
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.requests.shortage import Shortage, shortage_for, takes_space, worst_shortage
from kvorum_node.requests.space import Bounds, Space, SpaceMonitor
from kvorum_node.storage.data_directory import Identity, Storage
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.rocks import RocksEngine
from kvorumpb.v1.cluster_pb2 import Alarm
from kvorumpb.v1.command_pb2 import (
    Check,
    DeleteRangeOperation,
    KeyRange,
    ListOperation,
    Operation,
    RateLimitOperation,
    TouchOperation,
)
from kvorumpb.v1.kv_pb2 import (
    Call,
    DeleteRequest,
    GetRequest,
    ListRequest,
    PutRequest,
    RegisterClientRequest,
    TxnRequest,
)
from tests.support.eventually import DEADLINE_SECONDS, cancel, eventually
from tests.support.node.calls import execute
from tests.support.node.driven_node import DrivenNode
from tests.support.node.node_group import NodeGroup
from tools.support.commands import add, delete, get, put, transaction

# grpc.aio has one poller per process, which is not reliable after its event loop was closed.
shared_loop = pytest.mark.asyncio(loop_scope="session")

BOUNDS = Bounds(quota_bytes=1000, min_free_bytes=400)
FULL = Alarm(kind=Alarm.QUOTA, node="n2", message="n2 is full")


def kinds(alarms: Iterable[Alarm]) -> list[str]:
    return [Alarm.Kind.Name(alarm.kind) for alarm in alarms]


@pytest.mark.parametrize(
    ("store", "free", "expected"),
    [
        (0, 10_000, []),
        (999, 400, []),
        (1000, 400, ["QUOTA"]),
        (999, 399, ["LOW_SPACE"]),
        (2000, 0, ["QUOTA", "LOW_SPACE"]),
    ],
)
def test_an_alarm_starts_at_its_limit(store: int, free: int, expected: list[str]) -> None:
    alarms = BOUNDS.alarms("n1", Space(store, free))
    assert kinds(alarms) == expected
    assert {alarm.node for alarm in alarms} <= {"n1"}


@pytest.mark.parametrize(
    ("store", "free", "expected"),
    [
        (900, 10_000, ["QUOTA"]),
        (899, 10_000, []),
        (0, 499, ["LOW_SPACE"]),
        (0, 500, []),
    ],
)
def test_an_alarm_ends_clearly_below_its_limit(store: int, free: int, expected: list[str]) -> None:
    both = BOUNDS.alarms("n1", Space(2000, 0))
    assert kinds(BOUNDS.alarms("n1", Space(store, free), both)) == expected


def test_without_limits_there_are_no_alarms() -> None:
    assert Bounds().alarms("n1", Space(1 << 60, 0)) == []
    assert Bounds(min_free_bytes=1).alarms("n1", Space(0, None)) == [], "it is in memory"


def test_an_alarm_contains_the_measured_size() -> None:
    quota, low = BOUNDS.alarms("n1", Space(123_456, 321, other_bytes=7))
    assert quota.message == "the store of n1 uses 123,456 bytes, and its quota is 1,000"
    assert low.message == (
        "the disk of n1 has 321 free bytes, and the minimum is 400. Its store uses 123,456 bytes,"
        " and other files use 7"
    )
    assert not low.by_other_files
    assert BOUNDS.alarms("n1", Space(6, 321, other_bytes=7))[0].by_other_files


@pytest.mark.parametrize(
    ("store", "waste", "expected"),
    [(1500, 501, []), (1500, 500, ["QUOTA"]), (2000, 1999, ["QUOTA"])],
)
def test_the_quota_counts_no_waste_until_its_headroom_ends(
    store: int, waste: int, expected: list[str]
) -> None:
    assert kinds(BOUNDS.alarms("n1", Space(store, 10_000, waste_bytes=waste))) == expected


TOUCH = Operation(touch=TouchOperation(key=b"k", ttl_ms=1))
LIST = Operation(list=ListOperation(range=KeyRange()))
DELETE_RANGE = Operation(delete_range=DeleteRangeOperation(range=KeyRange()))
CHECK = Check(key=b"k", exists=True)


@pytest.mark.parametrize(
    ("takes", "call"),
    [
        (True, Call(put=PutRequest(key=b"k"))),
        (True, Call(txn=TxnRequest(transaction=transaction(put(b"k"))))),
        (True, Call(txn=TxnRequest(transaction=transaction(delete(b"k"), otherwise=[put(b"k")])))),
        (True, Call(txn=TxnRequest(transaction=transaction(delete(b"k"), add(b"n"))))),
        (True, Call(txn=TxnRequest(transaction=transaction(TOUCH)))),
        (
            True,
            Call(
                txn=TxnRequest(transaction=transaction(Operation(rate_limit=RateLimitOperation())))
            ),
        ),
        (False, Call(delete=DeleteRequest(key=b"k"))),
        (
            False,
            Call(
                txn=TxnRequest(
                    transaction=transaction(
                        delete(b"k"), DELETE_RANGE, checks=[CHECK], otherwise=[get(b"k"), LIST]
                    )
                )
            ),
        ),
        (False, Call(get=GetRequest(key=b"k"))),
        (False, Call(list=ListRequest())),
        (True, Call(txn={"transaction": transaction(Operation(grant_lease={}))})),
        (False, Call(txn={"transaction": transaction(Operation(renew_lease={}))})),
        (False, Call(txn={"transaction": transaction(Operation(revoke_lease={}))})),
        (False, Call(register_client=RegisterClientRequest(client_id=1))),
    ],
)
def test_calls_that_need_space(takes: bool, call: Call) -> None:
    assert takes_space(call) is takes


@pytest.mark.parametrize(
    ("store", "free", "namespace_fits", "fits"),
    [
        (1999, None, True, True),
        (1999, 10_000, True, True),
        (2000, 10_000, True, False),
        (1999, 10_000, False, False),
        (1500, 2051, True, True),
        (1500, 2049, True, False),  # A copy of the store would hardly fit.
        (1099, 201, True, True),
        (1100, 201, True, False),
        (1099, 200, True, False),
    ],
)
def test_a_write_needs_headroom_in_all_limits(
    store: int, free: int | None, namespace_fits: bool, fits: bool
) -> None:
    quota = Shortage(QuotaExceeded("full"), namespace_fits)
    shortage = worst_shortage(*map(shortage_for, BOUNDS.alarms("n1", Space(store, free))), quota)
    assert shortage is not None
    for asks in (False, True):
        putting, deleting = (
            Call(txn=TxnRequest(transaction=transaction(operation), use_headroom=asks))
            for operation in (put(b"k"), delete(b"k"))
        )
        assert shortage.refuses(putting) is not (asks and fits)
        assert not shortage.refuses(deleting)


async def test_only_writes_that_need_space_are_refused() -> None:
    async with DrivenNode(voters=1) as n1:
        shortage: Shortage | None = shortage_for(FULL)
        dispatcher = Dispatcher(n1.group, shortage=lambda: shortage)
        await n1.submit(put(b"old"))
        replies = await execute(
            dispatcher,
            [
                Call(id=1, put=PutRequest(key=b"new")),
                Call(id=2, delete=DeleteRequest(key=b"old")),
                Call(id=3, get=GetRequest(key=b"old")),
            ],
        )
        outcomes = {reply.id: reply.WhichOneof("outcome") for reply in replies}
        assert outcomes == {1: "error", 2: "delete", 3: "get"}
        error = from_status(next(reply.error for reply in replies if reply.id == 1))
        assert isinstance(error, QuotaExceeded)
        assert error.metadata == {"node": "n2", "limit": "quota_bytes"}
        assert "n2 is full" in error.message
        shortage = None
        [reply] = await execute(dispatcher, [Call(id=4, put=PutRequest(key=b"new"))])
        assert reply.WhichOneof("outcome") == "put"


@pytest.mark.slow
async def test_the_space_monitor_reclaims_space_and_reports_alarms(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.storage.rewrites.RECLAIM_SECONDS", 0.0)
    storage = Storage.open(tmp_path / "n1", Identity("test", NodeId(1)), fsync=False)
    changes: list[list[str]] = []
    bounds = Bounds(quota_bytes=8 * MIB)
    space_monitor = SpaceMonitor(
        "n1", storage, bounds, changed=lambda: changes.append(kinds(space_monitor.alarms))
    )
    running = asyncio.create_task(space_monitor.run())
    try:
        await eventually(lambda: space_monitor.space.store_bytes > 0)
        assert space_monitor.space.free_bytes is not None
        random = Random(1)
        for size in (8 * KIB, MIB):  # in tables and in blob files
            batch = Batch()
            for number in range(8 * MIB // size):
                batch.put(Family.DATA, b"%d/%d" % (size, number), random.randbytes(size))
            storage.state.write(batch)
        storage.state.sync()
        await eventually(lambda: changes == [["QUOTA"]])
        batch = Batch()
        batch.delete_range(Family.DATA, b"", b"\xff")
        storage.state.write(batch)
        storage.state.sync()
        await eventually(lambda: changes == [["QUOTA"], []])
        assert not running.done()
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        storage.close()
        space_monitor.close()


async def test_the_headroom_also_ends_during_a_rewrite(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    size_bytes, may_end = 1000, threading.Event()

    def reclaim(*_: object) -> None:
        nonlocal size_bytes
        size_bytes = 2000
        may_end.wait(2 * DEADLINE_SECONDS)
        raise StorageError("the disk has failed")

    storage = Storage.open(tmp_path / "n1", Identity("test", NodeId(1)), fsync=False)
    monkeypatch.setattr("kvorum_node.requests.space.PERIOD_SECONDS", 0.01)
    monkeypatch.setattr(storage.log, "size_bytes", lambda: 0)
    monkeypatch.setattr(storage.state, "size_bytes", lambda: size_bytes)
    monkeypatch.setattr(storage.state, "reclaim", reclaim)
    monitor = SpaceMonitor("n1", storage, BOUNDS, changed=lambda: None)
    running = asyncio.create_task(monitor.run())
    try:
        await eventually(lambda: [alarm.has_headroom for alarm in monitor.alarms] == [False])
    finally:
        may_end.set()
        with pytest.raises(StorageError):
            await running
        storage.close()
        monitor.close()


@shared_loop
async def test_followers_know_the_leaders_log_time_without_writes() -> None:
    async with NodeGroup(3) as group:
        leader = await group.leader()
        await leader.put(b"k")
        ahead = leader.node.replica.group.now_ms() + 600_000
        leader.node.replica.group.clock.observe(ahead)
        await eventually(
            lambda: all(one.node.replica.group.now_ms() >= ahead for one in group.members.values())
        )


@shared_loop
@pytest.mark.slow
async def test_a_refusal_names_the_backup_that_runs_on_the_full_node(tmp_path: Path) -> None:
    async with NodeGroup(3, tmp_path) as group:
        leader, [follower, other] = await group.leader(), await group.followers()
        await eventually(lambda: follower.applied)

        def refusal() -> str:
            shortage = leader.node.replica.shortage()
            return "" if shortage is None else str(shortage.error)

        async with aclosing(follower.node.replica.backups.save()) as parts:
            await anext(parts)
            await other.stop()
            follower.node.space_monitor.bounds = Bounds(min_free_bytes=1 << 60)
            await eventually(refusal)
            assert refusal().startswith(f"the disk of n{follower.id} has")
            assert "A backup is running there" in refusal()
        await eventually(lambda: refusal() and "backup" not in refusal())


@pytest.mark.slow
async def test_compactions_do_not_copy_a_long_log_but_free_it_after_its_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def write(batch: Batch) -> None:
        log.write(batch)
        before = monitor.space
        await eventually(lambda: monitor.space is not before)
        log._database.flush(wait=True)
        work = ("rocksdb.compaction-pending", "rocksdb.num-running-compactions")
        await eventually(lambda: not any(map(log._property, work)))

    def blob_files() -> set[Path]:
        return {*tmp_path.glob("log/*.blob")}

    async def append(first: int, last: int) -> None:
        for number in range(first, last):
            batch = Batch()
            batch.put(Family.LOG, b"entry %03d" % number, Random(number).randbytes(100 * KIB))
            await write(batch)

    monkeypatch.setattr("kvorum_node.requests.space.PERIOD_SECONDS", 0.001)
    monkeypatch.setattr("kvorum_node.storage.rocks.garbage.CHEAP_BLOB_BYTES", 200 * KIB)
    with (
        closing(Storage.open(tmp_path, Identity("test", NodeId(1)), fsync=False)) as storage,
        closing(SpaceMonitor("n1", storage, Bounds(), changed=lambda: None)) as monitor,
    ):
        log = storage.log
        assert isinstance(log, RocksEngine)
        running = asyncio.create_task(monitor.run())
        try:
            await append(0, 12)
            files = blob_files()
            await append(12, 24)
            assert files < blob_files()
            cut = Batch()
            cut.delete_range(Family.LOG, b"entry 000", b"entry 020")
            await write(cut)
            await eventually(lambda: log.data_bytes() < 600 * KIB)
        finally:
            await cancel(running)
