"""A leader names followers only while it is busier than they are, with many sessions."""

from collections import Counter

import pytest

from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import NodeId
from kvorum_node.requests.spreading import Client, Spreader
from tests.support.raft.raft_group import Host
from tests.support.raft.raft_messages import heartbeat


class Sessions:
    """Sessions that call the leader n1 once a second."""

    def __init__(self, host: Host, count: int = 60, degraded: int = 0) -> None:
        self._clients, self._now = [Client() for _ in range(count)], 0.0
        self._spreader = Spreader(
            host.raft,
            load=lambda member: self._loads[member != 1],
            is_degraded=lambda member: member == degraded,
        )

    def call(self, leader: float, followers: float, seconds: int = 3) -> Counter[str]:
        """Call nodes with these loads. Returns the final number of sessions by advised node."""
        self._loads = leader, followers
        for _ in range(seconds):
            self._now += 1
            nodes = Counter(self._spreader.advise(one, self._now) or "n1" for one in self._clients)
        return nodes

    def stay_away(self, seconds: int) -> None:
        """Let time pass in which all sessions call followers."""
        self._now += seconds


@pytest.fixture
def host() -> Host:
    host = Host(voters=3)
    host.lead_established()
    addresses = {NodeId(node): f"n{node}" for node in (1, 2, 3)}
    host.raft.log._configurations = [(0, Configuration.of(addresses))]
    return host


@pytest.mark.parametrize(
    ("count", "leader", "followers"), [(24, 1.0, 0.1), (100, 0.6, 0.1), (100, 1.0, 0.95)]
)
def test_sessions_stay_if_followers_would_not_help(
    host: Host, count: int, leader: float, followers: float
) -> None:
    assert Sessions(host, count).call(leader, followers) == {"n1": count}


def test_the_share_follows_the_loads(host: Host) -> None:
    sessions = Sessions(host)
    assert sessions.call(1.0, 0.25) == {"n2": 30, "n3": 30}
    assert sessions.call(0.6, 0.6, seconds=60) == {"n2": 30, "n3": 30}
    assert all(15 < count < 25 for count in sessions.call(0.6, 1.0).values())
    assert sessions.call(0.2, 0.2, seconds=10) == {"n1": 60}


def test_degraded_and_unreachable_followers_are_not_named(host: Host) -> None:
    sessions = Sessions(host, degraded=2)
    assert sessions.call(1.0, 0.25) == {"n3": 60}
    host.raft.report_unreachable(NodeId(3))
    assert sessions.call(1.0, 0.25, seconds=1) == {"n1": 60}


@pytest.mark.parametrize(("leader", "returned"), [(0.2, range(60, 61)), (0.6, range(15, 25))])
def test_after_a_long_absence_only_a_calm_leader_takes_all_sessions_back(
    host: Host, leader: float, returned: range
) -> None:
    sessions = Sessions(host)
    sessions.call(1.0, 0.25)
    sessions.stay_away(60)
    host.raft.propose(b"forwarded")
    sessions.call(leader, 1.0, seconds=1)
    assert sessions.call(leader, leader, seconds=1)["n1"] in returned


def test_sessions_that_pause_for_longer_than_advice_lasts_stay(host: Host) -> None:
    sessions = Sessions(host)
    assert sessions.call(1.0, 0.25) == {"n2": 30, "n3": 30}
    sessions.stay_away(1)
    assert sessions.call(1.0, 0.25, seconds=1) == {"n1": 60}
    assert sessions.call(1.0, 0.25, seconds=1) == {"n2": 30, "n3": 30}


def test_a_healthy_follower_keeps_its_clients_while_the_leader_is_busy(host: Host) -> None:
    host.step(heartbeat(2))
    host.raft.freshness.as_of = host.raft.clock

    def advice(own: float, leader: float, *, is_degraded: bool = False) -> str:
        loads = {1: own, 2: leader}
        spreader = Spreader(host.raft, load=loads.get, is_degraded=lambda _: is_degraded)
        return spreader.advise(Client(), 0)

    assert advice(0.5, 0.9) == advice(1.0, 1.0) == advice(1.0, 0.8) == "n1"
    assert advice(0.1, 0.6) == advice(1.0, 0.6) == advice(0.5, 0.9, is_degraded=True) == ""
    host.raft.set_clock(host.raft.clock + 1000)
    assert advice(0.5, 0.9) == "", "this follower lags"
