"""Tests log compaction with a seeded model: several groups, transfers, and a disk of any size."""

from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum_node.group.catch_up import CatchUp
from kvorum_node.group.group import Group
from kvorum_node.group.log_limits import LogSize, next_cut
from kvorum_node.raft.types import Entry, EntryKind, GroupId, Index, NodeId, Term
from kvorum_node.storage.engine import Batch
from kvorum_node.storage.memory import MemoryEngine
from kvorum_node.storage.raft_log import RaftLogStore

LIMIT = LogSize(size_bytes=2000, entries=40)
FOLLOWER = NodeId(2)


class Leading:
    """What log compaction reads of a group. One follower may need the log after `after`."""

    def __init__(self, state_bytes: int = 1 << 40) -> None:
        self.log = RaftLogStore(MemoryEngine(), GroupId(1))
        self.machine = SimpleNamespace(applied=0)
        self.catch_ups = self
        self.state_bytes = state_bytes
        self.followers: dict[NodeId, CatchUp] = {}
        self.after = Index(0)

    def needs(self) -> list[tuple[NodeId, CatchUp, Index]]:
        return [(node, catch_up, self.after) for node, catch_up in self.followers.items()]

    def needed_after(self) -> Index:
        return self.log.last_index()

    def write(self, size: int) -> None:
        index = self.machine.applied = Index(self.log.last_index() + 1)
        self.log.append(Batch(), [Entry(index, Term(1), EntryKind.COMMANDS, bytes(size))])

    def begin_transfer(self) -> None:
        self.followers, self.after = {FOLLOWER: CatchUp(0, 0)}, self.log.last_index()


def total_bytes(groups: list[Leading]) -> int:
    return sum(group.log.log_bytes() for group in groups)


def compact(groups: list[Leading], disk_bytes: int) -> list[Leading]:
    """Execute all compactions that are due. Returns the groups that lose a transfer."""
    useless = []
    while cut := next_cut(
        cast("list[Group]", groups), LIMIT, lambda: disk_bytes - total_bytes(groups), float
    ):
        group = cast("Any", cut.group)
        assert cut.through >= group.log.first_index()
        if group.followers and cut.through > group.after:
            assert cut.obstacle is not None
            useless.append(group)
            group.followers = {}
        group.log.cut(Batch(), cut.through)
    return useless


@pytest.mark.parametrize("seed", range(40))
@pytest.mark.slow
def test_the_log_is_kept_unless_that_is_too_expensive_and_never_fills_the_disk(seed: int) -> None:
    random = Random(seed)
    disk_bytes = random.choice((2500, 6000, 30_000, 1 << 40))
    groups = [Leading(random.choice((5000, 1 << 40))) for _ in range(random.choice((1, 2, 6)))]
    largest, replay_chance = random.choice((1, 30, 200)), random.choice((0, 0.3, 0.9))
    for _ in range(1500):
        group = random.choice(groups)
        group.write(random.randint(0, largest))
        if not group.followers and random.random() < 0.05:
            group.begin_transfer()
        elif random.random() < replay_chance:
            group.after = min(Index(group.after + 1), group.log.last_index())
        needed = {one: one.log.bytes_after(one.after) for one in groups}
        size, entries = total_bytes(groups), sum(one.log.entry_count() for one in groups)
        assert size < disk_bytes

        for one in compact(groups, disk_bytes):
            is_short = size - LIMIT.size_bytes > disk_bytes - size
            assert is_short or needed[one] > one.state_bytes or entries > 16 * LIMIT.entries
        assert sum(one.log.entry_count() for one in groups) <= 20 * LIMIT.entries


def test_a_kept_log_does_not_shorten_the_logs_of_other_groups() -> None:
    groups = moving, busy, *_ = [Leading() for _ in range(10)]
    moving.begin_transfer()
    sizes = []
    for _ in range(300):
        moving.write(100)
        busy.write(100)
        assert not compact(groups, 1 << 40)
        sizes.append(busy.log.log_bytes())
    assert moving.log.log_bytes() == 15 * LIMIT.size_bytes
    assert max(sizes[100:]) == 9 * LIMIT.size_bytes // 10


def test_entries_that_were_replayed_are_deleted_before_a_follower_loses_its_log() -> None:
    group = Leading()
    group.begin_transfer()
    for _ in range(200):
        group.write(100)
    group.after = Index(40)

    assert not compact([group], disk_bytes=35_000)
    assert group.log.first_index() == 41
