"""The first start of a node: which nodes it asks, which answers it accepts, and when it fails."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvorum._base.network import cluster_client
from kvorum._base.network.survey import Survey
from kvorum.errors import InvalidTarget, KvorumError, NoLeader, NoNodeReachable
from kvorum_node.bootstrap import joining
from kvorum_node.bootstrap.joining import CannotJoin, first_identity
from kvorum_node.config import NodeConfig
from kvorum_node.peers.client import PeerClient
from kvorum_node.peers.versions import OLDEST_PEER
from kvorum_node.storage.data_directory import Identity
from kvorumpb.v1 import cluster_pb2

LEARNER, VOTER = cluster_pb2.Member.LEARNER, cluster_pb2.Member.VOTER
FIRST = cluster_pb2.Member(name="n1", address="h1:7100", kind=VOTER, match_index=9)
NEW = cluster_pb2.Member(name="n4", address="h4:7100", kind=LEARNER, joining=True)


class FakeAdmin(PeerClient):
    """Returns prepared answers of the members."""

    outcomes: dict[str, cluster_pb2.GetStatusResponse | KvorumError]

    async def survey(self, **_: object) -> Survey:
        return Survey(self.outcomes)


def status(
    name: str = "n1", cluster_id: str = "c", *members: cluster_pb2.Member, leads: bool = True
) -> cluster_pb2.GetStatusResponse:
    role = cluster_pb2.LEADER if leads else cluster_pb2.FOLLOWER
    return cluster_pb2.GetStatusResponse(
        name=name, cluster_id=cluster_id, role=role, term=1, members=members, version=OLDEST_PEER
    )


@pytest.fixture(autouse=True)
def fake(monkeypatch: pytest.MonkeyPatch) -> type[FakeAdmin]:
    monkeypatch.setattr(joining, "PeerClient", FakeAdmin)
    FakeAdmin.outcomes = {"h1:7100": status("n1", "c", FIRST, NEW)}
    return FakeAdmin


def config(**changes: Any) -> NodeConfig:
    settings = {
        "name": "n4",
        "data_dir": Path("d"),
        "listen": "h4:7100",
        "insecure": True,
        "join": ("h1:7100", "h2:7100"),
    }
    return NodeConfig.model_validate(settings | changes)


async def test_a_new_member_gets_the_id_of_the_cluster_that_it_joins() -> None:
    assert await first_identity(config()) == Identity("c", config().node_id)


async def test_it_may_listen_at_another_address_than_it_advertises() -> None:
    told = config(listen="0.0.0.0:7100", advertise="h4:7100")
    assert (await first_identity(told)).cluster_id == "c"


async def test_a_first_member_asks_no_other_node(fake: type[FakeAdmin]) -> None:
    fake.outcomes = {}
    told = config(join=(), cluster={"n4": "h4:7100", "n5": "h5:7100"})
    assert await first_identity(told) == Identity(told.cluster_id, told.node_id)


async def test_it_does_not_start_without_cluster_and_join() -> None:
    with pytest.raises(CannotJoin, match=r"needs the setting cluster .* or join"):
        await first_identity(config(join=()))


@pytest.mark.parametrize(
    ("members", "message"),
    [
        (
            [FIRST],
            "n4 is not a member of the cluster c. First add it with `kvorum member add h4:7100",
        ),
        (
            [FIRST, cluster_pb2.Member(name="n5", address="h4:7100", kind=LEARNER)],
            "the member at h4:7100 is n5. Start the node with that name",
        ),
        (
            [cluster_pb2.Member(name="n4", address="h9:7100", kind=LEARNER)],
            "added with the address h9:7100, but its settings contain h4:7100",
        ),
        ([cluster_pb2.Member(name="n4", address="h4:7100", kind=VOTER)], "n4 has run before"),
        (
            [cluster_pb2.Member(name="n4", address="h4:7100", kind=cluster_pb2.Member.OUTGOING)],
            "n4 has run before",
        ),
        (
            [cluster_pb2.Member(name="n4", address="h4:7100", kind=LEARNER, match_index=1)],
            "has lost its votes and its log, and must not start again",
        ),
    ],
)
async def test_a_node_that_is_not_a_new_member_gets_instructions(
    fake: type[FakeAdmin], members: list[cluster_pb2.Member], message: str
) -> None:
    fake.outcomes = {"h1:7100": status("n1", "c", *members)}
    with pytest.raises(CannotJoin) as caught:
        await first_identity(config())
    assert message in str(caught.value)


async def test_addresses_of_different_clusters_are_named(fake: type[FakeAdmin]) -> None:
    fake.outcomes["h2:7100"] = status("n2", "other", leads=False)
    with pytest.raises(InvalidTarget, match=r"h1:7100 is n1 of c, h2:7100 is n2 of other"):
        await first_identity(config())


@pytest.mark.parametrize(
    ("outcome", "error"),
    [
        (NoNodeReachable("gone", nodes=["h1:7100"]), NoNodeReachable),
        (status("n1", "c", NEW, leads=False), NoLeader),
    ],
)
async def test_only_the_answer_of_the_leader_counts(
    fake: type[FakeAdmin],
    outcome: cluster_pb2.GetStatusResponse | KvorumError,
    error: type[KvorumError],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A follower may not know that this node, a voter by now, has run before."""
    monkeypatch.setattr(joining, "JOIN_SECONDS", 0.0)
    fake.outcomes = {"h1:7100": outcome}
    with pytest.raises(error, match="asked h1:7100"):
        await first_identity(config())


async def test_the_next_leader_is_asked(
    fake: type[FakeAdmin], monkeypatch: pytest.MonkeyPatch
) -> None:
    voter = cluster_pb2.Member(name="n4", address="h4:7100", kind=VOTER)
    fake.outcomes = {"h2:7100": status("n2", "c", NEW, leads=False)}
    monkeypatch.setattr(cluster_client, "PAUSE_SECONDS", 0.01)
    asked = asyncio.create_task(first_identity(config()))
    await asyncio.sleep(0)
    fake.outcomes = {"h2:7100": status("n2", "c", voter)}
    with pytest.raises(CannotJoin, match="n4 has run before"):
        await asked
