"""The page "Cluster" in a browser, while real nodes are in trouble."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from playwright.async_api import expect

from kvorum._programs.local_cluster.partition import CannotPartition, Partition
from kvorum.limits import MIB
from tests.support.web.browser import Visit
from tests.support.web.consoles import GuardedCluster, guarded_cluster

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

STATE = ".stats dd >> nth=0"


@pytest.fixture(scope="module")
def guarded() -> Iterator[GuardedCluster]:
    """A small cluster with slow transfers."""
    sizes = {"log-max": MIB, "snapshot-rate": MIB}
    with ExitStack() as resources:
        yield guarded_cluster(resources, *(f"--{name}-bytes={n}" for name, n in sizes.items()))


async def follower_of(guarded: GuardedCluster) -> str:
    leader = await guarded.local.leader()
    return next(node.name for node in guarded.local.nodes if node.name != leader)


async def test_a_node_that_is_cut_off(visit: Visit, guarded: GuardedCluster) -> None:
    nodes = guarded.local
    try:
        Partition(nodes.directory).check_support()
    except CannotPartition as error:
        pytest.skip(str(error))
    tab = await visit("/")
    page = tab.page
    await expect(page.locator(STATE)).to_have_text("Healthy")
    leader = await nodes.leader()
    nodes.partition([leader])
    try:
        await expect(page.locator("#health")).to_contain_text(f"has taken over from {leader}")
        await expect(page.locator(STATE)).to_have_text("Degraded")
        await expect(page.get_by_text(f"{leader} is cut off")).to_be_visible()
        await expect(page.get_by_role("cell", name="leader")).to_have_count(1)
        await tab.check("cluster-partition")
    finally:
        nodes.heal()
    await expect(page.locator(STATE)).to_have_text("Healthy")


async def test_a_transfer(visit: Visit, guarded: GuardedCluster) -> None:
    page, follower = (await visit("/")).page, await follower_of(guarded)
    guarded.local.kill(follower)
    async with guarded.open() as kv:
        for number in range(10):
            await kv.put(f"large:{number}", os.urandom(MIB), type="bytes")
    row = page.get_by_role("region", name="Transfers").get_by_role("row").filter(has_text=follower)
    await asyncio.gather(
        guarded.local.restart(follower), expect(row).to_contain_text("MiB", timeout=60_000)
    )
    await expect(row).to_have_count(0, timeout=60_000)
    await expect(page.locator(STATE)).to_have_text("Healthy")
