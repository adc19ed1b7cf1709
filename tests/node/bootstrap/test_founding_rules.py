"""The rules of bootstrap/founding.py that depend on an exact order of answers."""

from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from kvorum._programs.admin.cluster import Status, Survey
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import NoNodeReachable
from kvorum_node.bootstrap import founding, new_cluster
from kvorum_node.bootstrap.founding import Founding
from kvorum_node.config import NodeConfig
from kvorum_node.peers.client import PeerClient
from kvorum_node.process.empty_port import EmptyPort
from kvorum_node.raft.types import NodeId
from kvorum_node.storage.data_directory import Identity, discard_unfinished, stored_identity
from kvorumpb.v1.cluster_pb2 import Member
from kvorumpb.v1.raft_pb2 import ConfirmEmptyResponse

NOBODY = Survey({})

type Make = Callable[..., Founding]


@pytest.fixture
def addresses() -> list[str]:
    """The first two are the bootstrap_nodes."""
    return [f"127.0.0.1:{port}" for port in free_ports(3)]


@pytest.fixture
async def make(
    tmp_path: Path, addresses: list[str], monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Make]:
    monkeypatch.setattr("kvorum_node.peers.client.STATUS_TIMEOUT_SECONDS", 60)
    ports: list[EmptyPort] = []

    def make(number: int, **changes: object) -> Founding:
        own = {"data_dir": tmp_path / str(number), "listen": addresses[number]}
        common = {"join": addresses[:2], "bootstrap_nodes": addresses[:2]}
        config = NodeConfig.model_validate(own | common | changes)
        ports.append(EmptyPort(config))
        return Founding(config, ports[-1], lambda _: None)

    yield make
    for port in ports:
        await port.close()


async def test_all_nodes_must_be_empty_at_the_same_time(
    make: Make, addresses: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, confirm = make(0), make(1), PeerClient.confirm_empty

    async def confirm_and_find_a_cluster(peers: PeerClient, address: str) -> ConfirmEmptyResponse:
        answer = await confirm(peers, address)
        if address == addresses[1]:
            assert await second.step(Survey({addresses[2]: Status()})) is None
            await second.step(NOBODY)
        return answer

    await second.step(NOBODY)
    with monkeypatch.context() as patch:
        patch.setattr(PeerClient, "confirm_empty", confirm_and_find_a_cluster)
        assert await first.step(NOBODY) == "a node has restarted, or has found a cluster"
    assert isinstance(await first.step(NOBODY), Identity)


async def test_a_member_that_was_seen_once_must_confirm(make: Make, addresses: list[str]) -> None:
    first = make(0)
    await make(1).step(NOBODY)
    await first.step(Survey({addresses[1]: Status(members=[Member(address=addresses[2])])}))
    assert f"but {addresses[2]} has not confirmed" in str(await first.step(NOBODY))


async def test_a_failure_of_dns_hides_no_node(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    async def resolve(_: object) -> dict[str, str]:
        return {}

    monkeypatch.setattr(founding, "resolve", resolve)
    await make(1).step(NOBODY)
    assert "peers:1 cannot be resolved" in str(await make(0, join=["peers:1"]).step(NOBODY))


async def test_an_empty_cluster_needs_its_permit(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    names: dict[str, dict[str, str]] = {}

    async def resolve(addresses: list[str]) -> dict[str, str]:
        return names.get(addresses[0].partition(":")[0], {})

    monkeypatch.setattr(founding, "resolve", resolve)
    first = make(0, creation_permit="permit")
    await make(1).step(NOBODY)
    assert "restore a backup, or permit an empty cluster" in str(await first.step(NOBODY))
    names["permit"] = {"10.0.0.1:0": "permit"}
    assert isinstance(await first.step(NOBODY), Identity)


async def test_two_nodes_cannot_both_be_the_founder(make: Make, addresses: list[str]) -> None:
    first, second = make(0), make(1, bootstrap_nodes=addresses[1::-1])
    await first.step(NOBODY)
    for node in (second, first):
        assert "has bootstrap_nodes that begin with" in str(await node.step(NOBODY))


async def test_a_second_process_of_the_founder_waits(make: Make, addresses: list[str]) -> None:
    await make(0).step(NOBODY)
    await make(1).step(NOBODY)
    assert "is another process" in str(await make(2, advertise=addresses[0]).step(NOBODY))


async def test_a_directory_with_any_data_is_neither_empty_nor_deleted(
    make: Make, addresses: list[str], tmp_path: Path
) -> None:
    await make(1).step(NOBODY)
    founded = new_cluster.begin(tmp_path / "1", node=NodeId(1), address=addresses[1])
    assert "is in use" in str(await make(0).step(NOBODY))

    (tmp_path / "1/kvorum.json.new").touch()
    discard_unfinished(tmp_path / "1")
    (tmp_path / "1/kvorum.json.new").rename(tmp_path / "1/kvorum.json.new.tmp")
    assert stored_identity(tmp_path / "1") == founded.identity
    (tmp_path / "1/kvorum.json").unlink()
    damaged = make(2, data_dir=tmp_path / "1", join=addresses[2:], bootstrap_nodes=addresses[2:])
    assert "is not a kvorum data directory" in str(await damaged.step(NOBODY))
    assert (tmp_path / "1/log/CURRENT").exists()


async def test_clients_may_retry_while_a_node_waits(make: Make, addresses: list[str]) -> None:
    await make(1).step(NOBODY)
    async with PeerClient(security=None) as client:
        with pytest.raises(NoNodeReachable, match="the node is waiting for its cluster"):
            await client.status(addresses[1], timeout=60)
