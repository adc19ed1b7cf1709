"""Changes of users and roles that would harm the cluster are refused before they begin."""

import asyncio
import json
from pathlib import Path

import pytest

from kvorum.access import AccessAdmin
from kvorum.errors import AccessChangeRefused
from kvorum.local_cluster.processes import free_ports
from kvorum.security.connection import Security
from kvorum_node.machine import levels
from tests.support import command_line
from tests.support.node.secured import create_certificates, secured_node
from tests.support.node.served import config_at, serving

pytestmark = pytest.mark.slow


async def test_users_need_tls(tmp_path: Path) -> None:
    """Nodes of version 0.1 may be among the others, and clients send no tokens without TLS."""
    config = config_at(tmp_path / "n1", *free_ports(1))
    async with serving(config), AccessAdmin([config.listen]) as admin:
        with pytest.raises(AccessChangeRefused, match="this node does not require TLS"):
            await admin.put_role("shop")


async def test_all_nodes_must_know_users(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with secured_node(tmp_path) as node:
        monkeypatch.setattr("kvorum_node.services.status.installed_version", lambda: "0.1.0")
        async with AccessAdmin([node.address], security=node.security("administrator")) as admin:
            with pytest.raises(AccessChangeRefused, match=r"update n1 \(0\.1\.0\)"):
                await admin.put_role("shop")


async def test_a_permission_in_a_namespace_needs_nodes_that_know_namespaces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An older node would grant it in `default`. Both the client and the leader prevent that."""
    monkeypatch.setattr("kvorum.access.APPLY_TIMEOUT_SECONDS", 0.0)
    async with (
        secured_node(tmp_path, max_feature_level=4) as node,
        AccessAdmin([node.address], security=node.security("administrator")) as admin,
    ):
        await admin.put_role("web", write=["a:"], namespace="default")
        with pytest.raises(AccessChangeRefused, match="the feature level 5: n1 has the setting"):
            await admin.put_role("web", write=[""], namespace="shop")
        monkeypatch.setattr("kvorum.access._NAMESPACES", 4)
        with pytest.raises(AccessChangeRefused, match="and the cluster has level 4"):
            await admin.put_role("web", write=[""], namespace="shop")


@pytest.mark.slow
async def test_the_leader_refuses_users_below_their_feature_level(tmp_path: Path) -> None:
    """The error and `kvorum status` name the member that holds the level back."""
    certificates = create_certificates(tmp_path / "certs")
    tls, (port, peer_port) = certificates.tls("root"), free_ports(2)
    config = config_at(
        tmp_path / "n1", port, peer_port=peer_port, max_feature_level=1, **certificates.settings()
    )
    obstacle = "n1 has the setting max_feature_level = 1"

    async def run(*arguments: str) -> command_line.Ran:
        env = {
            "KVORUM_TARGET": f"kvorum://{config.listen}",
            "KVORUM_PEER_PORT": str(peer_port),
            "KVORUM_TLS_CA": str(tls.ca),
            "KVORUM_TLS_CERT": str(tls.cert),
            "KVORUM_TLS_KEY": str(tls.key),
        }
        return await asyncio.to_thread(command_line.kvorum, *arguments, env=env)

    async with serving(config, Security(certificates.tls())):
        refused = await run("role", "set", "shop", "--read", "a:")
        assert refused.status == 1
        assert f"needs feature level 2, and the cluster has level 1: {obstacle}" in refused.err
        assert f"feature level 1 of {levels.SUPPORTED}: {obstacle}\n" in (await run("status")).out
        [row] = json.loads((await run("status", "--json")).out)["nodes"]
        assert (row["feature_level"], row["feature_level_obstacles"]) == (1, [obstacle])
