"""The client in TypeScript behind nginx, which can pass each RPC to another node."""

from pathlib import Path

import pytest

from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.cluster.nginx import needs_nginx, nginx
from tests.support.typescript import connected
from tests.support.typescript_calls import ADD, COUNTING

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(900), needs_nginx]

ONLY_THE_PROXY = """import("../transport/dialer.js").then(({ Dialer }) => {
    Dialer.prototype.isReachable = async () => false;
})"""


async def test_calls_leave_a_frozen_node_before_their_attempts_time_out(
    example: Path, three_nodes: LocalCluster, tmp_path: Path
) -> None:
    """nginx answers the pings, and another node answers the health checks.

    nginx knows only the followers. Each one has the session of the reads when it is frozen, or has
    had it before. Writes are unary calls, which go to both in turn.
    """
    leader = await three_nodes.leader()
    number = [node.name for node in three_nodes.nodes].index(leader) + 1
    line = f"server h{number}:7100 max_fails=0;"
    async with (
        nginx(three_nodes, tmp_path, without=line) as (address, ca),
        connected(example, addresses=[address], tls={"ca": ca}, timeoutMs=3000) as ts,
    ):
        await ts(ONLY_THE_PROXY)
        await ts("kv.connection.timeoutMs = 60_000")  # The patience stays short.
        await ts(COUNTING)
        sums = []
        for frozen in (node.name for node in three_nodes.nodes if node.name != leader):
            while not await ts("(await kv.get('a:'), attempts.at(-1).isStreamed)"):
                pass
            three_nodes.pause(frozen)
            try:
                await ts("kv.get('a:').then(() => {})")
                sums += [await ts(ADD) for _ in range(2)]
            finally:
                three_nodes.resume(frozen)
        attempts = await ts("attempts")
    assert sums == [1, 2, 3, 4]
    failures = [attempt.get("failure", "") for attempt in attempts]
    assert [text for text in failures if "no sign of life" in text]
    assert not [text for text in failures if "Deadline exceeded" in text or "in time" in text]
