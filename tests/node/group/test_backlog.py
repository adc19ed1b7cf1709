"""Tests a node that has many committed entries to apply, as it has after a crash."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

import pytest

from kvorum import limits
from kvorum_node.machine import Machine
from kvorum_node.raft.messages import HeartbeatReply
from kvorum_node.raft.types import Entry, Index
from kvorum_node.storage.engine import Family
from kvorum_node.storage.memory import MemoryEngine
from kvorumpb.v1.command_pb2 import DeleteRangeOperation, KeyRange, Operation
from tests.support.eventually import eventually
from tests.support.node.driven_node import GROUP, DrivenNode
from tests.support.node.scripted_disk import ScriptedDisk
from tests.support.node.watched_machine import on_transitions
from tests.support.raft.raft_messages import append, heartbeat
from tools.support.commands import add, entry, put, transaction

pytestmark = pytest.mark.slow

DELETE_RANGE = Operation(
    delete_range=DeleteRangeOperation(range=KeyRange(start=b"k"), limit=limits.MAX_RANGE_RECORDS)
)


class CountingDisk(ScriptedDisk):
    """Counts the rows that scans return."""

    def __init__(self) -> None:
        super().__init__()
        self.scanned = Counter[Family]()

    def scan(
        self, family: Family, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        for row in super().scan(family, start, end, reverse=reverse):
            self.scanned[family] += 1
            yield row


def puts(count: int) -> list[Operation]:
    return [put(b"k%05d" % number) for number in range(count)]


def log_of(first_index: int, operations: list[Operation]) -> list[Entry]:
    return [entry(index, transaction(one)) for index, one in enumerate(operations, first_index)]


@pytest.mark.parametrize("records", [2_000, limits.MAX_RANGE_RECORDS])
def test_range_deletes_do_not_all_scan_the_records_that_the_first_has_deleted(records: int) -> None:
    disk = CountingDisk()
    machine = Machine(disk, GROUP)
    machine.apply([entry(1, transaction(*puts(records)))])
    results = machine.apply(log_of(2, [DELETE_RANGE] * 200))
    assert [one.results[0].delete_range.deleted for [one] in results] == [records] + [0] * 199
    assert records <= disk.scanned[Family.DATA] < 20 * records


@pytest.mark.parametrize(
    ("records", "backlog"),
    [(limits.MAX_RANGE_RECORDS + 1, [DELETE_RANGE] * 2), (1, [add(b"n")] * 2_500)],
    ids=["range deletes", "small entries"],
)
async def test_a_follower_answers_heartbeats_while_it_applies_a_backlog(
    records: int, backlog: list[Operation]
) -> None:
    log = [entry(1, transaction(*puts(records))), *log_of(2, backlog)]
    async with DrivenNode() as n1:
        machine, answered_at = n1.group.machine, list[int]()
        n1.hear(append(1, log=log, commit=1))
        await eventually(lambda: machine.applied == 1)
        n1.driver._send = lambda _, messages: answered_at.extend(
            machine.applied for one in messages if isinstance(one, HeartbeatReply)
        )
        commit_all = replace(heartbeat(1), commit=Index(len(log)))
        on_transitions(machine, lambda _: asyncio.get_running_loop().call_soon(n1.hear, commit_all))
        n1.hear(commit_all)
        await eventually(lambda: n1.raft.log.applied == len(log))
        assert any(1 < applied < len(log) for applied in answered_at)
        expected = Machine(MemoryEngine(), GROUP)
        for one in log:
            expected.apply([one])
        assert (machine.applied, machine.revision) == (expected.applied, expected.revision)
        assert machine.get(b"n") == expected.get(b"n")


async def test_writes_that_are_committed_together_are_answered_over_several_turns() -> None:
    async with DrivenNode() as n1:
        await n1.lead()
        writes = []
        for operations in (puts(limits.MAX_RANGE_RECORDS + 1), [DELETE_RANGE], [DELETE_RANGE]):
            writes.append(n1.submit(*operations))
            await n1.settle()
        answered = []
        on_transitions(
            n1.group.machine, lambda _: answered.append(sum(one.done() for one in writes))
        )
        await n1.accept()
        deleted = [
            one.results[0].delete_range.deleted for [one] in await asyncio.gather(*writes[1:])
        ]
        assert deleted == [limits.MAX_RANGE_RECORDS, 1]
        assert answered == [0, 1, 2]
