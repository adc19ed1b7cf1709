"""Followers without readers receive and apply entries once per tick."""

from collections import Counter

import pytest

from kvorum_node.raft.configuration import AddLearner
from kvorum_node.raft.messages import AppendEntries, Message
from kvorum_node.raft.types import Demand, NodeId
from tests.support.raft.raft_group import HEARTBEAT_TICKS, SETTINGS, Group, Host
from tests.support.raft.raft_messages import append, heartbeat


def busy_group(voters: int = 3, *, readers_at: int = 1) -> Group:
    """n1 leads, and the followers with the lowest numbers have won the race of this tick."""
    group = Group.of(voters)
    for node, host in group.hosts.items():
        host.raft.demand = Demand.READS if node == readers_at else Demand.NONE
    group.elect(1)
    group.tick(HEARTBEAT_TICKS)
    group.propose(1)
    return group


def count_appends(group: Group) -> Counter[int]:
    """Count the appends to each member from now on."""
    counts: Counter[int] = Counter()

    def count(message: Message) -> bool:
        counts[message.recipient] += isinstance(message, AppendEntries)
        return False

    group.lost = count
    return counts


def lags(group: Group) -> list[int]:
    last = group[1].raft.log.last_index
    return [last - host.raft.log.last_index for host in group.hosts.values()]


@pytest.mark.parametrize(
    ("voters", "expected"), [(3, {2: 10, 3: 1}), (5, {2: 10, 3: 10, 4: 1, 5: 1})]
)
def test_only_a_majority_gets_each_entry_at_once(voters: int, expected: dict[int, int]) -> None:
    group = busy_group(voters)
    appends = count_appends(group)
    for _ in range(10):
        assert group.propose(1).index == group[1].raft.log.committed
    group.tick()
    assert +appends == expected
    assert not any(lags(group))


def test_the_first_entry_after_a_tick_goes_to_all() -> None:
    assert lags(busy_group()) == [0, 0, 0]


def test_a_follower_with_readers_gets_and_applies_each_entry_at_once() -> None:
    group = busy_group(readers_at=3)
    for _ in range(3):
        last = group.propose(1).index
        assert (group[3].raft.log.last_index, group[3].raft.log.applied) == (last, last - 1)


def test_only_a_follower_with_watches_learns_of_a_commit_before_the_next_message() -> None:
    group = busy_group(readers_at=3)
    group[3].raft.demand = Demand.WATCHES
    group.tick(HEARTBEAT_TICKS)
    last = group.propose(1).index
    assert [host.raft.log.applied for host in group.hosts.values()] == [last, last - 1, last]


def test_a_silent_winner_delays_writes_only_until_the_next_tick() -> None:
    group = busy_group()
    log = group[1].raft.log
    group.isolate(2)
    waiting = group.propose(1)
    assert log.committed < waiting.index
    group.tick()
    assert log.committed == waiting.index
    for _ in range(3):
        assert group.propose(1).index == log.committed


def test_an_unreachable_winner_is_replaced_at_once() -> None:
    group = busy_group()
    group.isolate(2)
    waiting = group.propose(1)
    group[1].raft.report_unreachable(NodeId(2))
    group.run()
    assert group[1].raft.log.committed == waiting.index


def test_a_batch_does_not_grow_beyond_its_limit() -> None:
    group = busy_group()
    half = b"x" * (SETTINGS.max_batch_bytes // 2)
    group.propose(1, half)
    assert lags(group) == [0, 0, 1]
    last = group.propose(1, half).index
    assert lags(group) == [0, 0, 0]
    assert group[2].raft.log.applied < last - 1
    group.propose(1, half)
    assert group[2].raft.log.applied == last


def test_a_leadership_transfer_does_not_wait_for_a_tick() -> None:
    group = busy_group()
    group.propose(1)
    group[1].raft.transfer_leadership(NodeId(3))
    group.run()
    assert group.leaders == [3]


def test_a_configuration_does_not_wait_for_a_tick() -> None:
    group = busy_group()
    group.hosts[NodeId(4)] = Host(4)
    group.isolate(4)
    group.propose(1)
    changed = group[1].raft.change_members([AddLearner(NodeId(4), "n4")])
    group.run()
    assert lags(group)[:3] == [0, 0, 0]
    group.propose(1)
    assert group[2].raft.log.applied == group[3].raft.log.applied == changed.index


def test_a_follower_without_readers_applies_once_per_tick() -> None:
    host = Host()
    host.raft.demand = Demand.NONE
    host.ask(append(1, log="1@1", commit=1))
    assert len(host.applied) == 1
    host.ask(append(1, "1@1", "2@1 3@1", commit=2))
    host.ask(heartbeat(1, commit=3))
    assert len(host.applied) == 1
    host.tick()
    host.ask(append(1, "3@1", "4@1 5@1", commit=4))
    assert len(host.applied) == 3
    host.tick(2)  # the second tick is quiet
    host.ask(heartbeat(1, commit=5))
    assert len(host.applied) == 5
