"""Tests a cluster behind nginx, which terminates TLS, with the configuration of the manual."""

import asyncio
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import kvorum
from kvorum import DeadlineExceeded, limits
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.client.backends import leader_session
from tests.support.cluster.nginx import needs_nginx, nginx
from tests.support.eventually import DEADLINE_SECONDS
from tools.support.port_forwards import unreachable

pytestmark = [pytest.mark.slow, pytest.mark.cluster, needs_nginx]

PROGRAM = """
import asyncio, sys
import kvorum
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._base.security.connection import Security

async def main(address, ca):
    async with kvorum.open(f"kvorum://{address}", tls=ca, timeout=30) as kv:
        for _ in range(5):
            async with kv.watch("a", keys_only=True) as watch:
                await kv.put("a", "x" * 2_000_000)
                await anext(watch)
    async with ClusterAdmin([address], security=Security.of(ca, None)) as admin:
        for _ in range(3):
            await admin.confirmed_index()
        print(len((await admin.survey(timeout=30)).answers))

asyncio.run(main(*sys.argv[1:]))
"""


async def test_a_program_works_and_writes_nothing_to_stderr(
    three_nodes: LocalCluster, tmp_path: Path
) -> None:
    async with nginx(three_nodes, tmp_path) as (address, ca):
        ran = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-c", PROGRAM, address, ca],
            capture_output=True,
            text=True,
            timeout=DEADLINE_SECONDS,
            check=False,
        )
    assert (ran.stdout, ran.stderr) == ("3\n", "")


async def test_the_error_names_the_size_limit(three_nodes: LocalCluster, tmp_path: Path) -> None:
    async with (
        nginx(three_nodes, tmp_path, without="client_max_body_size 0;") as (address, ca),
        kvorum.open(f"kvorum://{address}", tls=ca, timeout=30) as kv,
    ):
        for _ in range(6):  # nginx ends the stream after each MiB
            await kv.atomic().put("a", "x" * (limits.MIB // 2)).add("count", 1).commit()
        assert await kv.add("count", 0) == 6
        with pytest.raises(DeadlineExceeded, match="a proxy may limit the size") as caught:
            await kv.put("a", "x" * (2 * limits.MIB), timeout=4)
    assert "TLS" not in str(caught.value)


async def test_calls_leave_a_frozen_relay(three_nodes: LocalCluster, tmp_path: Path) -> None:
    """nginx answers the pings. It takes turns, so each follower relays for some of the stores."""
    leader = await three_nodes.leader()
    async with nginx(three_nodes, tmp_path) as (address, ca), AsyncExitStack() as stack:
        stack.enter_context(
            unreachable([node.address for node in three_nodes.nodes], silently=False)
        )
        stores = []
        for _ in range(4):
            kv = await kvorum.open(f"kvorum://{address}", tls=ca, timeout=DEADLINE_SECONDS)
            stores.append(await stack.enter_async_context(kv))
            await kv.add("n")
        before = [leader_session(kv) for kv in stores]
        frozen = next(node.name for node in three_nodes.nodes if node.name != leader)
        three_nodes.pause(frozen)
        stack.callback(three_nodes.resume, frozen)
        sums = await asyncio.gather(*(kv.add("n") for kv in stores))
        assert sorted(sums) == [5, 6, 7, 8]
        assert before != [leader_session(kv) for kv in stores]
