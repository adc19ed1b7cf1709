"""Beyond loopback, a node needs TLS and checks credentials, unless it is `insecure`."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from pydantic import ValidationError

import kvorum
from kvorum._base.security.connection import Security
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import AccessChangeRefused, PermissionDenied, Unauthenticated
from kvorum_node.background import cancel_tasks
from kvorum_node.config import NodeConfig
from kvorum_node.process.exposure import OpenCluster
from kvorum_node.process.server import serve
from tests.support.node.secured import create_certificates
from tests.support.node.served import config_at, serving

FILES = {"tls_ca": "ca.crt", "tls_cert": "n1.crt", "tls_key": "n1.key"}


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "192.0.2.1", "h1", "localhost.example.org"])
@pytest.mark.parametrize("tls", [{}, FILES | {"tls": "off"}, FILES | {"tls": "optional"}])
def test_other_addresses_need_tls_or_insecure(host: str, tls: dict[str, str]) -> None:
    settings: dict[str, Any] = {"data_dir": "d", "listen": f"{host}:7100"}
    with pytest.raises(ValidationError, match=r"Either .*tls.* or .*KVORUM_INSECURE=on"):
        NodeConfig(**settings | tls)
    assert not NodeConfig(**settings | tls, insecure=True).requires_credentials
    assert NodeConfig(**settings | FILES).requires_credentials


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2", "[::1]", "localhost", "LocalHost"])
def test_loopback_needs_nothing(host: str) -> None:
    assert not NodeConfig(data_dir=Path("d"), listen=f"{host}:7100").requires_credentials


@pytest.mark.slow
async def test_only_a_certificate_creates_the_first_user(tmp_path: Path) -> None:
    certificates, (port, peer_port) = create_certificates(tmp_path / "certs"), free_ports(2)
    address, anonymous = f"127.0.0.1:{port}", Security(certificates.tls())
    settings: dict[str, Any] = {"peer_port": peer_port, **certificates.settings()}
    config = config_at(tmp_path / "n1", port, listen=f"0.0.0.0:{port}", **settings)
    root = Security(certificates.tls("root", peer_port))
    async with serving(config, anonymous), AccessAdmin([address], security=root) as admin:
        with pytest.raises(Unauthenticated, match=r"auth enable.*KVORUM_INSECURE=on"):
            async with AccessAdmin([address], security=anonymous) as stranger:
                await stranger.put_role("mine", administrator=True)
        await admin.put_role("writer", write=["a:"])
        await admin.put_user("web", roles=["writer"])
        token = await admin.add_token("web")
        async with kvorum.open(address, tls=certificates.tls(), token=token) as kv:
            await kv.put("a:1", 1)
            with pytest.raises(PermissionDenied):
                await kv.put("b:1", 1)
        with pytest.raises(AccessChangeRefused, match="KVORUM_INSECURE=on"):
            await admin.disable()

    # The users protect the data in other places too, such as a restored backup.
    async with serving(config_at(tmp_path / "n1", port, **settings), anonymous):
        with pytest.raises(Unauthenticated):
            async with kvorum.open(address, tls=certificates.tls()) as kv:
                await kv.get("a:1")


@pytest.mark.slow
async def test_a_node_does_not_lock_out_the_clients_of_an_open_cluster(tmp_path: Path) -> None:
    certificates, ports = create_certificates(tmp_path / "certs"), free_ports(3)
    members = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(ports, 1)}
    root = Security(certificates.tls("root"))

    def config(number: int, *, insecure: bool) -> NodeConfig:
        name, port = f"n{number}", ports[number - 1]
        own = {"name": name, "listen": f"0.0.0.0:{port}", "insecure": insecure}
        return config_at(tmp_path / name, port, cluster=members, **own, **certificates.settings())

    async with AsyncExitStack() as stack:
        admin = await stack.enter_async_context(AccessAdmin(members.values(), security=root))
        for number in (1, 2):
            running = asyncio.create_task(serve(config(number, insecure=True)))
            stack.push_async_callback(cancel_tasks, running)
        third = asyncio.create_task(serve(config(3, insecure=True)))
        stack.push_async_callback(cancel_tasks, third)
        async with kvorum.open(members["n1"], tls=root.tls, timeout=60) as kv:
            await kv.put("key", 1)
            await cancel_tasks(third)
            with pytest.raises(OpenCluster, match=r"auth enable.*KVORUM_INSECURE=on"):
                await serve(config(3, insecure=False))
            await kv.put("key", 2)
        await admin.enable()
        async with serving(config(3, insecure=False), root):
            pass
