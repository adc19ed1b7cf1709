"""The audit log has the address of the caller, also if a follower or a shared port is between."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count, product, starmap
from pathlib import Path
from typing import Any

import pytest

from kvorum._base.network.channels import connect
from kvorum._base.network.relaying import WANTS_FORWARDING, addressed_to
from kvorum._base.security.connection import Security
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import PermissionDenied
from kvorumpb.v1.cluster_pb2 import GetStatusRequest
from kvorumpb.v1.kv_pb2 import PutRequest
from tests.support.node.calls import error_of
from tests.support.node.secured import create_certificates, create_users, secured_node
from tests.support.node.served import config_at, serving, until_serving
from tests.support.node.wire_calls import Session
from tools.support.port_forwards import Link, Streams
from tools.support.wire_client import WireClient

pytestmark = pytest.mark.slow

CLIENT = "ipv4:127.0.0.7"
NODE = "ipv4:127.0.0.1"


@asynccontextmanager
async def from_another_address(port: int) -> AsyncIterator[str]:
    """Yield an address whose connections reach the port from CLIENT."""

    class Detour(Link):
        async def connect(self) -> Streams:
            return await asyncio.open_connection("127.0.0.1", port, local_addr=("127.0.0.7", 0))

    async with Detour(0, port) as link:
        yield link.address


async def put(address: str, security: Security, metadata: Any = ()) -> None:
    async with connect(address, security) as channel:
        request = PutRequest(key=b"a:1").SerializeToString()
        await channel.unary_unary("/kvorumpb.v1.KV/Put")(request, metadata=metadata)


def origins(file: Path) -> list[dict[str, str]]:
    """The addresses in the lines of successful writes."""
    return [
        {name: line[name] for name in ("source", "via", "forwarded_for") if name in line}
        for line in map(json.loads, file.read_text().splitlines())
        if (line["operation"], line["result"]) == ("KV/put", "OK")
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has_tls", "expected"),
    [(True, {"source": CLIENT, "via": NODE}), (False, {"source": NODE, "forwarded_for": CLIENT})],
)
async def test_a_forwarded_call(tmp_path: Path, has_tls: bool, expected: dict[str, str]) -> None:
    certificates = create_certificates(tmp_path / "certs", nodes=2)
    ports = dict(zip(("n1", "n2"), free_ports(2), strict=True))
    cluster = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
    security = Security(certificates.tls("root") if has_tls else None)
    async with AsyncExitStack() as stack:
        clients = []
        for name, port in ports.items():
            settings = {"name": name, "cluster": cluster, "audit_data": True}
            settings |= certificates.settings(name) if has_tls else {}
            log = str(tmp_path / f"{name}.log")
            config = config_at(tmp_path / name, port, audit_log=log, **settings)
            clients.append((await stack.enter_async_context(serving(config, security)))[0])
        for client in clients:
            await until_serving(client)
        for port in ports.values():
            async with from_another_address(port) as address:
                await put(address, security)
    logged = [*origins(tmp_path / "n1.log"), *origins(tmp_path / "n2.log")]
    assert sorted(logged, key=len) == [{"source": CLIENT}, expected]


@pytest.mark.slow
async def test_users_of_one_follower_keep_their_rights_replies_and_addresses(
    tmp_path: Path,
) -> None:
    certificates, file = create_certificates(tmp_path / "certs", nodes=2), tmp_path / "audit.log"
    ports = dict(zip(("n1", "n2"), free_ports(2), strict=True))
    cluster = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
    root = Security(certificates.tls("root"))
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        for name, port in ports.items():
            settings = {"name": name, "cluster": cluster, **certificates.settings(name)}
            config = config_at(
                tmp_path / name, port, audit_log=str(file), audit_data=True, **settings
            )
            client, _ = await enter(serving(config, root))
        admin = await enter(AccessAdmin(list(cluster.values()), security=root))
        tokens = await create_users(admin)
        await admin.enable()
        leader = (await client.cluster(GetStatusRequest())).leader
        [follower] = set(cluster) - {leader}
        addresses = {
            NODE: cluster[follower],
            CLIENT: await enter(from_another_address(ports[follower])),
        }

        async def work(user: str, source: str, metadata: Any, has_token: bool) -> None:
            security = (
                Security(certificates.tls("reader"), tokens[user])
                if has_token
                else Security(certificates.tls(user))
            )
            session = Session(await enter(WireClient(addresses[source], security)), metadata)
            amount = next(amounts)
            add = {"add": {"key": f"a: {user} {source} {amount}".encode(), "amount": amount}}
            for number in range(1, 6):
                reply = await session.ask(
                    txn={"transaction": {"operations": [add]}}, source="false"
                )
                if user == "reader":
                    assert type(error_of(reply)) is PermissionDenied
                else:
                    assert reply.txn.result.results[0].add.value == number * amount

        amounts, ways = count(1), [(WANTS_FORWARDING,), addressed_to(leader)]
        await asyncio.gather(
            *starmap(work, product(("reader", "writer"), addresses, ways, (True, False)))
        )
    lines = [json.loads(line) for line in file.read_text().splitlines() if "KV/txn" in line]
    assert len(lines) == 16 * 5
    for line in lines:
        assert f"{line['user']} {line['source']} " in line["keys"][0]
        assert line["via"] == NODE


async def test_a_client_cannot_choose_its_address(tmp_path: Path) -> None:
    file = tmp_path / "audit.log"
    async with secured_node(tmp_path, audit_log=str(file), audit_data=True) as node:
        claim = (("kvorum-forwarded", "n2"), ("kvorum-source", CLIENT))
        await put(node.address, node.security("writer"), claim)
    assert origins(file) == [{"source": NODE, "forwarded_for": CLIENT}]


async def test_a_call_through_the_shared_port_of_optional_tls(tmp_path: Path) -> None:
    certificates, file = create_certificates(tmp_path / "certs"), tmp_path / "audit.log"
    port, peer_port = free_ports(2)
    settings = {"tls": "optional", "audit_log": str(file), "audit_data": True}
    config = config_at(
        tmp_path / "n1", port, peer_port=peer_port, **settings, **certificates.settings()
    )
    async with serving(config) as (client, _), from_another_address(port) as address:
        await until_serving(client)
        for tls in (None, certificates.tls()):
            await put(address, Security(tls))
    assert origins(file) == [{"source": CLIENT}] * 2
