"""Commands say which permission is missing, and do not blame the nodes."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum._programs.admin.access import AccessAdmin
from kvorum.patterns import Cache, RateLimiter, SessionStore, permissions
from tests.support.node.secured import SecuredNode, secured_node

pytestmark = [pytest.mark.slow, pytest.mark.disk]


def run_as(user: str, node: SecuredNode, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {
        **os.environ,
        "KVORUM_TARGET": node.address,
        "KVORUM_TOKEN": node.tokens[user],
        "KVORUM_TLS_CA": node.certificates.settings()["tls_ca"],
    }
    command = [sys.executable, "-m", "kvorum", *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


async def test_a_user_without_permissions_is_told_what_is_missing(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node:
        async with node.store("administrator") as kv:
            await kv.namespaces.create("shop")
        top, backup = await asyncio.gather(
            asyncio.to_thread(run_as, "stranger", node, "top", "--once", "--interval", "0.1"),
            asyncio.to_thread(run_as, "stranger", node, "snapshot", "save", str(tmp_path / "file")),
        )
    assert "denied" in top.stdout
    assert "unreachable" not in top.stdout
    assert "only administrators may save snapshots" in backup.stderr


async def test_an_import_writes_nothing_unless_all_of_it_is_permitted(tmp_path: Path) -> None:
    allowed, mixed = tmp_path / "allowed", tmp_path / "mixed"
    allowed.write_text("key,value\na:x,1\na:y,2\n")
    mixed.write_text("key,value\n" + "".join(f"a:{number},1\n" for number in range(600)) + "b,1\n")
    async with secured_node(tmp_path) as node:
        _, refused = await asyncio.gather(
            asyncio.to_thread(run_as, "writer", node, "import", str(allowed)),
            asyncio.to_thread(run_as, "writer", node, "import", str(mixed)),
        )
        async with node.store("administrator") as kv:
            assert [entry.key async for entry in kv.scan()] == ["a:x", "a:y"]
    assert "allows to write 'b'" in refused.stderr


async def test_the_permissions_of_a_prefix_are_enough_to_undo_its_deletion(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node, node.store("administrator") as kv:
        before, file = await kv.put("a:x", 1), str(tmp_path / "lines")
        await kv.delete("a:x")
        for command in (
            ["deletions", "a:"],
            ["usage", "a:"],
            ["export", "a:", "--revision", str(before), "--output", file],
            ["import", file, "--keep-existing"],
        ):
            ran = await asyncio.to_thread(run_as, "writer", node, *command)
            assert ran.returncode == 0, ran.stderr
        assert await kv.exists("a:x")
        assert "grant --read" in (await asyncio.to_thread(run_as, "writer", node, "usage")).stderr


async def test_the_permissions_of_a_pattern_are_enough_for_its_commands(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node, node.store("administrator") as kv:
        patterns = ("rate_limiter:api", "sessions", "cache:pages")
        prefixes = [prefix for pattern in patterns for prefix in permissions.prefixes(pattern)]
        async with AccessAdmin([node.address], security=node.security("administrator")) as admin:
            await admin.put_role("writer", write=prefixes)
        await RateLimiter(kv, "api", limit=1, window=3600).check("ann")
        await SessionStore(kv, ttl=3600).create("ann")
        await Cache(kv, "pages", ttl=3600).set("home", 1)
        for line in (
            "rate-limit reset api ann --limit 1 --window 1h",
            "session list ann",
            "session end ann",
            "cache invalidate pages news",
        ):
            ran = await asyncio.to_thread(run_as, "writer", node, *line.split())
            assert (ran.returncode, ran.stderr) == (0, "")
        denied = await asyncio.to_thread(run_as, "reader", node, "session", "list", "ann")
        assert "allows to read" in denied.stderr
