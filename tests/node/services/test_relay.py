"""A node relays RPCs to other members with the rights of the caller, and never with its own."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
import pytest_asyncio

import kvorum
from kvorum import InvalidArgument, PermissionDenied, Unauthenticated
from kvorum._base.network.relaying import addressed_to
from kvorum._base.security.certificates import CertificateDirectory, Kind
from kvorum._base.security.connection import Security
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum_node.config import NodeConfig
from kvorumpb.v1.cluster_pb2 import GetStatusResponse, SaveSnapshotResponse
from kvorumpb.v1.namespace_pb2 import CreateNamespace
from tests.support.node.secured import Certificates, create_certificates, create_users
from tests.support.node.served import failure, serving
from tools.support.port_forwards import unreachable
from tools.support.wire_client import WireClient

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


@dataclass(frozen=True)
class Cluster:
    """Three nodes with the users of `SecuredNode`."""

    leader: NodeConfig
    follower: NodeConfig
    others: list[str]
    """The addresses of all nodes except `follower`."""
    certificates: Certificates
    tokens: dict[str, str]

    def options(self, user: str, kind: str = "token") -> dict[str, Any]:
        if kind == "token":
            return {"tls": self.certificates.tls(), "token": self.tokens[user]}
        name = "root" if user == "administrator" else user
        return {"tls": self.certificates.tls(name, self.follower.peer_port)}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    directory = tmp_path_factory.mktemp("relay")
    certificates = create_certificates(directory / "certs", nodes=0)
    port, peer_port = free_ports(2)
    members = {f"n{number}": f"127.0.0.1{number}:{port}" for number in (1, 2, 3)}
    configs: dict[str, NodeConfig] = {}
    security = Security(certificates.tls())
    async with AsyncExitStack() as nodes:
        for name, address in members.items():
            hosts = [address.partition(":")[0]]
            CertificateDirectory(certificates.directory).issue(name, Kind.NODE, hosts)
            configs[address] = NodeConfig.model_validate(
                {"name": name, "data_dir": directory / name, "listen": address, "cluster": members}
                | {"peer_port": peer_port, "audit_log": str(directory / f"{name}.audit")}
                | {"election_timeout_ms": 3000, **certificates.settings(name)}
            )
        await asyncio.gather(
            *(nodes.enter_async_context(serving(one, security)) for one in configs.values())
        )
        async with AccessAdmin(configs, security=security) as admin:
            tokens = await create_users(admin)
            leader = configs[await admin.find_leader()]
            await admin.enable()
        follower = next(one for one in configs.values() if one is not leader)
        others = [address for address in configs if address != follower.listen]
        yield Cluster(leader, follower, others, certificates, tokens)


def audited(node: NodeConfig) -> list[dict[str, Any]]:
    return [json.loads(line) for line in Path(node.audit_log).read_text().splitlines()]


@pytest.mark.parametrize("kind", ["token", "certificate"])
async def test_the_leader_checks_and_logs_the_original_caller(cluster: Cluster, kind: str) -> None:
    address = cluster.follower.listen
    at_leader, at_follower = len(audited(cluster.leader)), len(audited(cluster.follower))
    with unreachable(cluster.others):
        async with kvorum.open(f"kvorum://{address}", **cluster.options("writer", kind)) as kv:
            await kv.put("a:1", 1)
            with pytest.raises(PermissionDenied):
                await kv.put("b:1", 1)
        security = Security(**cluster.options("administrator", kind))
        async with AccessAdmin([address], security=security) as admin:
            await admin.put_user("new")
        assert len(audited(cluster.follower)) == at_follower
        security = Security(**cluster.options("reader", kind))
        async with AccessAdmin([address], security=security) as admin:
            assert (await admin.caller()).user == "reader"
            with pytest.raises(PermissionDenied):
                await admin.put_user("reader", roles=["administrator"])
    lines = audited(cluster.leader)[at_leader:]
    assert [(line["user"], line["operation"], line["result"]) for line in lines] == [
        ("writer", "KV/put", "PERMISSION_DENIED"),
        ("administrator" if kind == "token" else "root", "Access/ChangeAccess", "OK"),
    ]
    assert all("via" in line for line in lines)


async def test_a_revoked_token_ends_a_relayed_session(cluster: Cluster) -> None:
    address = cluster.follower.listen
    security = Security(**cluster.options("administrator"))
    with unreachable(cluster.others):
        async with AccessAdmin([address], security=security) as admin:
            token = await admin.add_token("writer")
            tls = cluster.certificates.tls()
            async with kvorum.open(f"kvorum://{address}", tls=tls, token=token) as kv:
                await kv.put("a:1", 1)
                await admin.revoke_token(token.split("_")[1])
                with pytest.raises(Unauthenticated):
                    await kv.put("a:1", 2)


async def test_only_methods_for_clients_are_relayed_and_only_to_members(cluster: Cluster) -> None:
    security = Security(**cluster.options("writer", "certificate"))
    async with WireClient(cluster.follower.listen, security) as client:
        status: Any = client.channel.unary_unary("/kvorumpb.v1.Cluster/GetStatus")
        for node in (cluster.leader, cluster.follower):
            answer = await status(b"", metadata=addressed_to(node.name))
            assert GetStatusResponse.FromString(answer).name == node.name
        for stranger in ("n9", cluster.leader.listen):
            error = await failure(status(b"", metadata=addressed_to(stranger)))
            assert f"knows no member {stranger!r}" in str(error.details())
        for method in ("Stream", "InstallSnapshot"):
            raft: Any = client.channel.unary_unary(f"/kvorumpb.v1.Raft/{method}")
            error = await failure(raft(b"", metadata=addressed_to(cluster.leader.name)))
            assert error.code() is grpc.StatusCode.UNAUTHENTICATED


@pytest.mark.parametrize("is_relayed", [False, True])
async def test_a_refusal_reaches_a_client_that_is_still_sending(
    cluster: Cluster, is_relayed: bool
) -> None:
    security = Security(cluster.certificates.tls(), cluster.tokens["administrator"])
    async with ClusterAdmin([cluster.leader.listen], security=security) as admin:
        header, *_ = [part async for part in admin.snapshot(cluster.leader.listen)]

    async def damaged_backup() -> AsyncIterator[SaveSnapshotResponse]:
        yield header
        for _ in range(1000):
            yield SaveSnapshotResponse(chunk=b"\7" * 1_000_000)

    with unreachable(cluster.others if is_relayed else []):
        async with ClusterAdmin([cluster.follower.listen], security=security) as admin:
            for number in range(10):  # the refusal does not always arrive during a write
                create = CreateNamespace(name=f"shop-{is_relayed:d}-{number}")
                with pytest.raises(InvalidArgument, match="has format 7"):
                    await admin.restore_namespace(create, damaged_backup())
