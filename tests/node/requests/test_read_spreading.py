"""A leader names followers only while many sessions read often."""

from collections import Counter

import pytest

from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import NodeId
from kvorum_node.requests.read_spreading import Reader, ReadSpreader
from tests.support.raft_group import Host


class Sessions:
    """Sessions that follow the advice of the leader n1, for longer than a test lasts."""

    def __init__(self, host: Host, *sick: int) -> None:
        self._spreader = ReadSpreader(host.raft, is_sick=lambda member: member in sick)
        self._now = 0.0

    def read(self, readers: list[Reader], per_second: int) -> Counter[str]:
        """Read at this total rate for two seconds. Returns the number of sessions by node."""
        nodes = dict.fromkeys(readers, "")
        for number in range(2 * per_second):
            self._now += 1 / per_second
            reader = readers[number % len(readers)]
            if not nodes[reader]:
                nodes[reader] = self._spreader.advise(reader, self._now)
        return Counter(node or "n1" for node in nodes.values())


@pytest.fixture
def host() -> Host:
    host = Host()
    host.lead_established()
    addresses = {NodeId(node): f"n{node}" for node in (1, 2, 3)}
    host.raft.log._configurations = [(0, Configuration.of(addresses))]
    return host


def readers(count: int) -> list[Reader]:
    return [Reader() for _ in range(count)]


@pytest.mark.parametrize(("sessions", "per_second"), [(1, 5_000), (8, 5_000), (100, 300)])
def test_few_or_slow_sessions_stay(host: Host, sessions: int, per_second: int) -> None:
    assert Sessions(host).read(readers(sessions), per_second) == {"n1": sessions}


def test_many_sessions_are_spread_until_the_load_ends(host: Host) -> None:
    sessions, many = Sessions(host), readers(32)
    for _ in range(2):
        assert sessions.read(many, 2_000) == {"n1": 8, "n2": 12, "n3": 12}
    sessions.read(many, 100)
    assert sessions.read(many, 100) == {"n1": 32}


def test_a_sick_follower_is_not_named(host: Host) -> None:
    assert Sessions(host, 2).read(readers(30), 2_000) == {"n1": 12, "n3": 18}


def test_an_unreachable_follower_is_not_named(host: Host) -> None:
    host.raft.report_unreachable(NodeId(2))
    assert Sessions(host).read(readers(30), 2_000) == {"n1": 12, "n3": 18}
