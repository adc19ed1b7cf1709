"""Counts of keys: exact at every revision, and cheap when a client asks with each page."""

import random
from collections.abc import Callable
from pathlib import Path

import pytest

from kvorum.errors import StorageError
from kvorum_node.machine import Machine, counting
from kvorum_node.machine.steps import after
from kvorum_node.storage.engine import COUNTED_ROWS, Family
from kvorum_node.storage.rocks import RocksEngine, Role
from kvorumpb.v1.command_pb2 import GrantLeaseOperation, KeyRange, Operation
from kvorumpb.v1.kv_pb2 import ListRequest, ListResponse
from tests.support.node.machine_disks import GROUP, CountingEngine
from tools.support.commands import delete, put, run, run_one, sweep, touch, transaction

pytestmark = pytest.mark.slow


def key_of(number: int) -> bytes:
    return b"k%05d" % number


def in_steps(machine: Machine, request: ListRequest, between: Callable[[], None]) -> ListResponse:
    response = ListResponse()
    listing = machine.begin_list(request, response)
    while not listing.step(after(3)):
        between()
    return response


@pytest.mark.parametrize("step_rows", [2, 20], ids=["few corrections", "many corrections"])
def test_a_count_is_the_length_of_the_list_while_the_records_change(
    machine: Machine, step_rows: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(counting, "STEP_KEYS", step_rows)
    monkeypatch.setattr(counting, "SPARE_ROWS", step_rows)
    monkeypatch.setattr(counting, "MIN_REMEMBERED_KEYS", 3)
    for module in ("engine", "rocks.scan"):
        monkeypatch.setattr(f"kvorum_node.storage.{module}.COUNTED_ROWS", 7)
    source = random.Random(step_rows)

    def change() -> None:
        first, second = map(key_of, source.sample(range(40), 2))
        other = source.choice((put(second), put(second), delete(second), touch(second, 3)))
        ttl_ms = source.choice((0, 0, 1, 9))
        run_one(machine, put(first, ttl_ms=ttl_ms), other, log_time_ms=machine.log_time_ms + 1)
        if source.random() < 0.1:
            sweep(machine, 3)

    for _ in range(70):
        change()
        revision = source.choice((0, max(1, machine.revision // 20 * 20 - 5)))
        selected = KeyRange(start=key_of(source.randrange(30)), end=source.choice((b"", b"k00035")))
        request = ListRequest(range=selected, revision=revision, snapshot=True)
        expected = len(machine.list(request).records)
        request.page_size, request.count = 1, True
        first_page = in_steps(machine, request, change)
        assert first_page.count == expected
        if first_page.next_page_token:  # The second page has the log time of the first one.
            request.page_token = first_page.next_page_token
            assert in_steps(machine, request, change).count == expected


def test_a_snapshot_still_counts_keys_whose_lease_has_expired_since(machine: Machine) -> None:
    leased = put(b"c")
    leased.put.lease = 1
    run_one(machine, Operation(grant_lease=GrantLeaseOperation(id=1, ttl_ms=10)))
    run_one(machine, put(b"a"), put(b"b"), leased, log_time_ms=1)
    request = ListRequest(page_size=1, count=True, snapshot=True)
    request.page_token = machine.list(request).next_page_token
    run(machine, log_time_ms=10)
    assert machine.get(b"c") is None
    assert machine.list(request).count == 3


def test_asking_with_each_page_how_many_records_are_left_takes_linear_time() -> None:
    machine, total = Machine(engine := CountingEngine(), GROUP), 10_000
    run(machine, transaction(*(put(key_of(number)) for number in range(total))), log_time_ms=1)
    request = ListRequest(range=KeyRange(start=b"k", end=b"l"), page_size=250, count=True)
    engine.scanned = 0
    for left in range(total, 0, -250):
        page = machine.list(request)
        assert (page.count, page.newest_revision) == (left, machine.revision)
        request.revision, request.range.start = page.revision, page.records[-1].key + b"\0"
        run_one(machine, delete(key_of(total - left // 250)))
    assert engine.scanned < 5 * total  # Counting all that is left would read 21 times as many.


def test_a_small_range_does_not_pay_for_the_changes_and_expired_records_of_others() -> None:
    machine = Machine(engine := CountingEngine(), GROUP)
    run_one(machine, put(b"a1"), put(b"a2"))
    run(machine, transaction(*(put(key_of(number), ttl_ms=1) for number in range(3_000))))
    run(machine, log_time_ms=5)
    for revision in (0, 1):
        engine.scanned = 0
        request = ListRequest(prefix=b"a", page_size=1, count=True, revision=revision)
        assert machine.list(request).count == 2
        assert engine.scanned < 2 * counting.SPARE_ROWS


def test_a_count_fails_if_rocksdb_is_closed_meanwhile(tmp_path: Path) -> None:
    """The iterator of keys ends silently after an error, which would look like a smaller count."""
    engine = RocksEngine.open(tmp_path / "state", Role.STATE)
    run_one(Machine(engine, GROUP), *(put(key_of(number)) for number in range(1_500)))
    parts = engine.count(Family.DATA, b"", None)
    assert next(parts) == COUNTED_ROWS
    engine.close()
    with pytest.raises(StorageError, match="closed"):
        next(parts)
    RocksEngine.open(tmp_path / "state", Role.STATE).close()  # The count does not keep the lock.
