"""Lock holders and leaders are paused while nodes are killed. None of them can write after its
time.

A lock that consists only of a key with a TTL fails the same test.
"""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.client.caches import eventually_true
from tests.support.eventually import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

ROOT = Path(__file__).parents[3]
PROGRAMS = 3
PAUSES = 8
KILLS = (2, 5)
"""The numbers of the pauses during which the leader of the cluster is killed."""


@asynccontextmanager
async def programs(target: str, kind: str) -> AsyncIterator[None]:
    """Run several programs that need the same lock, or that are candidates in the same election."""
    command = [sys.executable, "-m", "tests.support.client.critical_section", target, kind]
    running = [await asyncio.create_subprocess_exec(*command, cwd=ROOT) for _ in range(PROGRAMS)]
    try:
        yield
        assert [one.returncode for one in running] == [None] * PROGRAMS
    finally:
        for one in running:
            if one.returncode is None:
                one.kill()
            await one.wait()


async def take(kv: KV, key: str) -> Any:
    """Wait until a program has written the key. Delete it, and return its value."""
    await eventually_true(lambda: kv.get(key))
    entry = await kv.get_and_delete(key)
    assert entry is not None
    return entry.value


async def pause_holder(kv: KV) -> tuple[int, int]:
    """Wait until a holder has stopped before a write. Return its process ID and its token."""
    await kv.put("pause", 1)
    process, token = await take(kv, "paused")
    await eventually(lambda: psutil.Process(process).status() == psutil.STATUS_STOPPED)
    return process, token


async def write_after_pauses(three_nodes: LocalCluster, kv: KV) -> tuple[list[str], list[int]]:
    """Pause holders until a later holder has written.

    Return the outcome of the write after each pause, and the tokens of all accepted writes.
    """
    outcomes: list[str] = []
    tokens: list[int] = []
    async with kv.watch(key="ledger") as writes:

        async def wait_for_token_above(token: int) -> None:
            async for change in writes:
                assert change.entry is not None
                tokens.append(change.entry.value)
                if change.entry.value > token:
                    return

        for number in range(PAUSES):
            process, token = await pause_holder(kv)
            if number in KILLS:
                leader = await three_nodes.leader()
                three_nodes.kill(leader)
                await three_nodes.restart(leader)
            await wait_for_token_above(token)
            os.kill(process, signal.SIGCONT)
            outcomes.append(await take(kv, "outcome"))
        # Tokens are revisions, so this reads all writes up to now.
        await wait_for_token_above(await kv.put("end", 1))
    return outcomes, tokens


@pytest.mark.parametrize("kind", ["lock", "election"])
async def test_a_holder_that_was_paused_writes_nothing(
    three_nodes: LocalCluster, kind: str
) -> None:
    target = three_nodes.target
    async with kvorum.open(target, timeout=60) as kv, programs(target, kind):
        outcomes, tokens = await write_after_pauses(three_nodes, kv)
    assert outcomes == ["refused"] * PAUSES
    assert tokens == sorted(tokens)


async def test_a_key_with_a_time_to_live_is_no_lock(three_nodes: LocalCluster) -> None:
    target = three_nodes.target
    async with kvorum.open(target, timeout=60) as kv, programs(target, "naive"):
        outcomes, tokens = await write_after_pauses(three_nodes, kv)
    assert outcomes == ["accepted"] * PAUSES
    assert tokens != sorted(tokens)
