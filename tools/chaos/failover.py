"""Measures the time without a successful write if the leader dies soon after a network partition.

    python -m tools.chaos.failover --kills 30

In each round, one of three nodes is cut off from the others for some seconds. Soon after the
repair, the leader gets SIGKILL, so that the election needs a connection that was cut. The killed
node is restarted when a write has succeeded.
"""

import argparse
import asyncio
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

import kvorum
from kvorum import KV
from tools.chaos import netns
from tools.chaos.disks import Disks
from tools.chaos.faults import FAULTS
from tools.chaos.network import Network, between
from tools.chaos.nodes import PATIENCE_SECONDS, Nodes, until
from tools.chaos.proxies import Proxies
from tools.chaos.run import QUIET_SECONDS

NAMES: Final = netns.node_names(3)
VALUE: Final = "x" * 1024
WRITE_PAUSE_SECONDS: Final = 0.01


class Round(NamedTuple):
    alone: str
    """The node that is cut off."""
    cut_seconds: float
    quiet_seconds: float
    """The time between the repair and the kill."""


def main(arguments: Sequence[str]) -> int:
    parsed = _parser().parse_args(arguments)
    if parsed.kills < 1:
        _parser().error("--kills must be at least 1")
    prefix = os.environ.get(netns.INSIDE, "")
    if not prefix and parsed.network == "namespaces":
        if lacking := netns.missing():
            _parser().error(f"{lacking}: use --network proxies")
        return netns.run_inside("tools.chaos.failover", arguments, len(NAMES))
    chance = Random(parsed.seed)
    rounds = [
        Round(
            chance.choice(NAMES),
            chance.uniform(*parsed.cut_seconds),
            chance.uniform(*QUIET_SECONDS),
        )
        for _ in range(parsed.kills)
    ]
    with tempfile.TemporaryDirectory(prefix="kvorum-failover-") as directory:
        outages = asyncio.run(_measure(rounds, Path(directory), prefix, parsed.node_flags.split()))
    print(
        f"without a successful write after {len(outages)} kills:"
        f" worst {max(outages):.2f} s, median {statistics.median(outages):.2f} s"
    )
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tools.chaos.failover",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add, seconds = parser.add_argument, FAULTS["partition"].seconds
    add("--kills", type=int, default=30, help="the number of rounds")
    add("--seed", type=int, default=1, help="of the nodes that are cut off, and of the durations")
    add("--cut-seconds", type=float, nargs=2, default=seconds, help="the range for the partitions")
    add("--network", choices=["namespaces", "proxies"], default="namespaces")
    add("--node-flags", default="", help="for `kvorum node`")
    return parser


async def _measure(
    rounds: Sequence[Round], directory: Path, prefix: str, flags: Sequence[str]
) -> list[float]:
    def pid_of(name: str) -> int | None:
        return nodes.pid_of(name)

    async with AsyncExitStack() as stack:
        network: Network = (
            netns.NetworkNamespaces(prefix, len(NAMES))
            if prefix
            else await stack.enter_async_context(Proxies(NAMES, pid_of))
        )
        disks = Disks(directory, NAMES, may_mount=False)
        nodes: Nodes = Nodes(directory, network.places, list(NAMES), disks, flags)
        stack.push_async_callback(nodes.admin.close)
        stack.callback(nodes.kill_all)
        await nodes.revive()
        kv = await stack.enter_async_context(kvorum.open(nodes.target, timeout=PATIENCE_SECONDS))
        async with asyncio.TaskGroup() as tasks:
            writing = tasks.create_task(_keep_writing(kv))
            outages = [await _kill_after_partition(kv, nodes, network, one) for one in rounds]
            writing.cancel()
    return outages


async def _keep_writing(kv: KV) -> None:
    """Let the node that is cut off fall behind."""
    while True:
        await kv.put("load", VALUE)
        await asyncio.sleep(WRITE_PAUSE_SECONDS)


async def _kill_after_partition(kv: KV, nodes: Nodes, network: Network, plan: Round) -> float:
    """Return the seconds from the kill to the end of a write that began after it."""
    await _wait_for_all(kv, nodes)
    alone, cut_seconds, quiet_seconds = plan
    role = "leader" if alone == await nodes.leader() else "follower"
    await network.set(between((alone,), tuple(name for name in nodes.members if name != alone)))
    await asyncio.sleep(cut_seconds)
    await network.set({})
    await asyncio.sleep(quiet_seconds)
    leader = await nodes.leader()
    killed_at = time.monotonic()
    nodes.kill(leader)
    await kv.add("probe")
    outage = time.monotonic() - killed_at
    print(
        f"{outage:5.2f} s  the {role} {alone} was cut off for {cut_seconds:.1f} s, and {leader} was"
        f" killed {quiet_seconds:.1f} s later",
        flush=True,
    )
    await nodes.revive()
    return outage


async def _wait_for_all(kv: KV, nodes: Nodes) -> None:
    """Wait until all nodes have applied a new write, so that the rounds are independent."""
    revision = await kv.put("round", 1)

    async def have_applied() -> bool:
        statuses = await asyncio.gather(*map(nodes.status, nodes.members))
        return all(status is not None and status.revision >= revision for status in statuses)

    await until("all nodes have caught up", have_applied)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
