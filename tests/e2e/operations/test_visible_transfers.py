"""An operator sees why a node with a half-full disk cannot catch up, and replaces it."""

import asyncio
import json
import os
import pty
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest

import kvorum
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.limits import MIB
from tests.support import command_line
from tests.support.cluster.file_systems import small_file_system
from tests.support.cluster.workload import until
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.nameless import Nameless

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

SETTINGS = {
    "log_max_bytes": MIB,
    "min_free_bytes": 4 * MIB,
    "snapshot_rate_bytes": 3 * MIB,
    "election_timeout_ms": 4000,
}
FLAGS = [f"--{name.replace('_', '-')}={value}" for name, value in SETTINGS.items()]
RECEIVE_SLOWLY = """
import asyncio, os, time
from kvorum_node.group.snapshots.received_files import ReceivedFiles

async def slowly(chunks):
    async for chunk in chunks:
        yield chunk
        end = time.monotonic() + 10
        while time.monotonic() < end and not os.path.exists({seen!r}):
            await asyncio.sleep(0.1)

write = ReceivedFiles._write
ReceivedFiles._write = lambda self, database, size, data: write(self, database, size, slowly(data))
"""
"""The transfer advances, but lasts until the test has seen it."""


async def run(cluster: LocalCluster, *arguments: str) -> str:
    ran = await asyncio.to_thread(command_line.kvorum, *arguments, "--target", cluster.target)
    assert ran.status == 0, ran.err
    return ran.out


async def first_transfer(cluster: LocalCluster, field: str) -> Any:
    """Wait for a transfer in which the field has a value."""
    found: list[Any] = []

    async def look() -> bool:
        transfers = json.loads(await run(cluster, "status", "--json"))["transfers"]
        found.extend(one for one in transfers if one[field])
        return bool(found)

    await until(look)
    return found[0]


async def write(cluster: LocalCluster, keys: range) -> None:
    async with kvorum.open(cluster.target, type="bytes", timeout=DEADLINE_SECONDS) as kv:
        for key in keys:
            await kv.put(str(key), os.urandom(MIB))


async def has_obstacle_metric(cluster: LocalCluster) -> bool:
    async with httpx.AsyncClient(trust_env=False, timeout=DEADLINE_SECONDS) as client:
        pages = [(await client.get(f"http://{one.admin}/metrics")).text for one in cluster.nodes]
    series = r'^kvorum_namespace_transfer_obstacle{cause="cannot_store",.*member="n3".*} 1'
    return any(re.search(series, page, re.MULTILINE) for page in pages)


@pytest.mark.timeout(600)
async def test_a_node_with_a_half_full_disk_is_replaced(
    empty_cluster: LocalCluster, tmp_path: Path
) -> None:
    cluster, disk, address = empty_cluster, tmp_path / "disk", f"127.0.0.1:{free_ports(1)[0]}"
    await cluster.up(nodes=2, base_port=0, flags=FLAGS)
    node = Nameless(disk / "node", cluster.nodes[0].address, address, dict(SETTINGS))
    await write(cluster, range(20))
    with small_file_system(disk, 44 * MIB):
        try:
            node.start()
            await node.says("members are now voters n1, n2, n3")
            await node.end()
            await write(cluster, range(20, 25))
            node.start()
            refused = await first_transfer(cluster, "obstacle")
            assert (refused["member"], refused["advancing"]) == ("n3", False)

            async def is_explained() -> bool:
                return "members.md#the-disk-has-no-room" in await run(cluster, "status")

            await until(is_explained)
            await until(lambda: has_obstacle_metric(cluster))

            # The steps of the manual for a node with a name.
            await node.end()
            await run(cluster, "member", "remove", "n3")
            shutil.rmtree(node.directory)
            assert "n4 is a voter" in await add_on_a_terminal(cluster, node, tmp_path / "seen")
            assert "same" in (await run(cluster, "verify")).partition("n4")[2].split()[0]
        finally:
            node.kill()


async def add_on_a_terminal(cluster: LocalCluster, node: Nameless, seen: Path) -> str:
    """Run `member add --wait`, start the node, and watch its transfer. Returns all output."""
    shown = bytearray()

    def read() -> None:
        with suppress(OSError):  # Linux reports the end as an error.
            while part := os.read(ours, 4096):
                shown.extend(part)

    async def shows_bar() -> bool:
        return b"sending snapshot" in shown and "━".encode() in shown

    ours, theirs = pty.openpty()
    adding = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "kvorum", "member", "add", node.address, "--wait"),
        env=os.environ | {"KVORUM_TARGET": cluster.target, "TERM": "xterm", "COLUMNS": "80"},
        stdin=subprocess.DEVNULL,
        stdout=theirs,
        stderr=theirs,
    )
    os.close(theirs)
    reading = asyncio.create_task(asyncio.to_thread(read))
    try:
        async with ClusterAdmin(one.address for one in cluster.nodes) as admin:

            async def is_added() -> bool:
                view = (await admin.survey()).led_view
                return view is not None and any(one.name == "n4" for one in view.members)

            await until(is_added)
        node.name = "n4"
        node.start(before=RECEIVE_SLOWLY.format(seen=str(seen)))
        sending = await first_transfer(cluster, "remaining_seconds")
        assert 0 < sending["done_bytes"] <= sending["total_bytes"]
        assert sending["advancing"]
        await until(shows_bar)
        await asyncio.to_thread(seen.touch)
        assert await asyncio.wait_for(adding.wait(), DEADLINE_SECONDS) == 0
    finally:
        if adding.returncode is None:
            adding.kill()
        await reading
        os.close(ours)
    return shown.decode()
