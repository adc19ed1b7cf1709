"""`tls = "optional"`: one port for clients with and without TLS, and the security warnings."""

import asyncio
import socket
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

import kvorum
from kvorum._base.security.connection import Security
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum_node.node import Node
from kvorum_node.process.exposure import find_warnings
from kvorum_node.process.shared_port import SharedPort
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import create_certificates
from tests.support.node.served import config_at, serving


async def test_clients_with_and_without_tls_share_a_port(tmp_path: Path) -> None:
    certificates = create_certificates(tmp_path / "certs")
    port, peer_port = free_ports(2)
    config = config_at(
        tmp_path / "n1", port, peer_port=peer_port, tls="optional", **certificates.settings()
    )
    target = f"kvorum://{config.listen}"
    async with serving(config), AsyncExitStack() as stack:
        stores = [
            await stack.enter_async_context(kvorum.open(target, tls=tls, timeout=60))
            for tls in (False, certificates.tls())
        ]
        # This needs several messages of the connection, and several parts of a value.
        value = "x" * 3_000_000
        for number, kv in enumerate(stores):
            await kv.put(f"large:{number}", value)
        for kv in stores:
            for number in range(2):
                entry = await kv.get(f"large:{number}")
                assert entry is not None
                assert entry.value == value


async def test_a_connection_without_a_first_byte_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates = create_certificates(tmp_path / "certs")
    port, peer_port = free_ports(2)
    config = config_at(
        tmp_path / "n1", port, peer_port=peer_port, tls="optional", **certificates.settings()
    )
    async with serving(config):
        monkeypatch.setattr("kvorum_node.process.shared_port._FIRST_BYTE_SECONDS", 0.05)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        async with asyncio.timeout(DEADLINE_SECONDS):
            assert await reader.read() == b""
        writer.close()


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
async def test_all_addresses_include_ipv6() -> None:
    """Without TLS, gRPC listens at the same addresses."""
    [port] = free_ports(1)
    shared = SharedPort(secured_port=1, plain_port=1, max_connections=10)
    await shared.start(["0.0.0.0"], port)
    try:
        for host in ("127.0.0.1", "::1"):
            _, writer = await asyncio.open_connection(host, port)
            writer.close()
    finally:
        await shared.stop()


@pytest.mark.parametrize(
    ("host", "tls", "expected"),
    [
        ("127.0.0.1", None, []),
        ("0.0.0.0", None, ["accepts connections from other machines without TLS", "everybody"]),
        ("0.0.0.0", "optional", ["also accepts connections without TLS", "everybody"]),
        ("0.0.0.0", "required", ["everybody who can connect"]),
    ],
)
async def test_a_node_warns_if_others_can_use_it(
    tmp_path: Path, host: str, tls: str | None, expected: list[str]
) -> None:
    """The warnings are in the status, which `kvorum status` and `kvorum top` show."""
    certificates = create_certificates(tmp_path / "certs")
    port, peer_port = free_ports(2)
    address = f"127.0.0.1:{port}"
    settings: dict[str, Any] = {"listen": f"{host}:{port}", "advertise": address}
    settings["insecure"] = True
    if tls is not None:
        settings |= {"tls": tls, "peer_port": peer_port, **certificates.settings()}
    config = config_at(tmp_path / "n1", port, **settings)
    security = Security(certificates.tls() if tls else None)
    async with serving(config, security), ClusterAdmin([address], security=security) as admin:
        # Until it has applied an entry, a node does not know the rules of its cluster.
        async with asyncio.timeout(DEADLINE_SECONDS):
            while not (status := await admin.status(address)).applied_index:  # noqa: ASYNC110 - the node has no event
                await asyncio.sleep(0.01)
    warnings = list(status.security_warnings)
    assert len(warnings) == len(expected)
    assert all(part in warning for part, warning in zip(expected, warnings, strict=True))


def test_a_node_warns_if_access_control_excludes_everybody(tmp_path: Path) -> None:
    """For example, after a secured cluster was restored on a machine without certificates."""
    authorizer = SimpleNamespace(rules=SimpleNamespace(enabled=True))
    node = cast("Node", SimpleNamespace(replica=SimpleNamespace(authorizer=authorizer)))
    assert [*find_warnings(node, config_at(tmp_path, 7100), None)] == ["no_tls"]
