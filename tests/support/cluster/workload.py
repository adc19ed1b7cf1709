"""Writes under load, and checks that the nodes still have all acknowledged writes."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Self

from kvorum import KV
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster, LocalNode
from kvorum._programs.local_cluster.processes import ProcessState
from kvorum.errors import KvorumError
from kvorumpb.v1 import cluster_pb2
from tests.support.eventually import DEADLINE_SECONDS
from tools.support.ledger import Ledger

PAUSE_SECONDS = 0.05
BURST_SECONDS = 0.2
STEADY_SECONDS = 1.0


async def pause(seconds: float = PAUSE_SECONDS) -> None:
    """Wait between two writes of a writer, for this time on average.

    Without pauses, the writers use all processors, and nodes that a test starts or restarts take
    longer. The pauses are random: otherwise, all writers could pause at the same time.
    """
    await asyncio.sleep(random.uniform(0, 2 * seconds))


class Pace:
    """The pauses of writers in a test that mostly waits for processes to start.

    Steady writes use most of a processor core, because each one is a log entry of its own. The
    writes are steady only during `steady_until` and for STEADY_SECONDS after it, when the test
    causes its next fault. At other times, all writers write together every BURST_SECONDS.
    """

    def __init__(self) -> None:
        self._steady_end = 0.0

    async def steady_until(self, condition: Callable[[], object]) -> None:
        """Return when the condition is true."""
        async with asyncio.timeout(DEADLINE_SECONDS):
            while not condition():
                self._steady_end = time.monotonic() + STEADY_SECONDS
                await asyncio.sleep(0.01)

    async def pause(self) -> None:
        if (now := time.monotonic()) > self._steady_end:
            await asyncio.sleep(-now % BURST_SECONDS)
        else:
            await pause()


class Workload(Ledger):
    """Writes while the block runs.

    Every write uses a new key. A failed write is counted and not retried. With `bursts`, the writes
    are steady only during `progress` and shortly after it (see `Pace`).
    """

    def __init__(
        self,
        kv: KV,
        *,
        writers: int = 32,
        padding_bytes: int = 200,
        first: int = 1,
        bursts: bool = False,
    ) -> None:
        super().__init__()
        self.kv = kv
        self.failures: list[tuple[str, KvorumError]] = []
        self.longest_stall_seconds = 0.0
        self.pause_seconds = PAUSE_SECONDS
        self._writers = writers
        self._bursts = bursts
        self._pace = Pace()
        self._padding = "x" * padding_bytes
        self._number = first - 1
        self._last_answer = 0.0
        self._stopping = False
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self._last_answer = asyncio.get_running_loop().time()
        self._tasks = [asyncio.create_task(self._write()) for _ in range(self._writers)]
        await self.progress()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.stop()
        await asyncio.gather(*self._tasks)
        # Print the result (`pytest -s`) instead of checking it, because the machine may be busy.
        print(
            f"\n{len(self.acknowledged)} writes, {len(self.failures)} in doubt or failed,"
            f" longest stall {self.longest_stall_seconds:.3f} s"
        )

    def stop(self) -> None:
        """Start no further writes."""
        self._stopping = True

    def merge(self, other: Self) -> None:
        """Add the results of another workload."""
        self.acknowledged |= other.acknowledged
        self.unknown |= other.unknown
        self.refused |= other.refused
        self.failures += other.failures

    @property
    def kinds_of_failure(self) -> dict[str, int]:
        kinds = [type(error).__name__ for _, error in self.failures]
        return {kind: kinds.count(kind) for kind in kinds}

    async def progress(self, count: int = 0) -> None:
        """Return after this number of further writes. By default, about six of each writer."""
        goal = len(self.acknowledged) + (count or max(50, 6 * self._writers))
        await self._pace.steady_until(lambda: len(self.acknowledged) >= goal)

    async def _write(self) -> None:
        loop = asyncio.get_running_loop()
        while not self._stopping:
            self._number += 1
            key, value = f"work:{self._number:08}", {"number": self._number, "": self._padding}
            try:
                await self.kv.put(key, value)
            except KvorumError as error:
                self.failures.append((key, error))
                (self.unknown if error.maybe_applied else self.refused)[key] = value
            else:
                now = loop.time()
                stall = now - self._last_answer
                self.longest_stall_seconds = max(self.longest_stall_seconds, stall)
                self._last_answer = now
                self.acknowledged[key] = value
            await (self._pace.pause() if self._bursts else pause(self.pause_seconds))


async def until(condition: Callable[[], Awaitable[object]]) -> None:
    """Return once the condition holds. Frequent checks would slow down the nodes that it needs."""
    seconds = 0.02
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not await condition():
            await asyncio.sleep(seconds)
            seconds = min(0.1, 1.2 * seconds)


def running(cluster: LocalCluster) -> Sequence[LocalNode]:
    return [node for node in cluster.nodes if cluster.state(node.name) is ProcessState.RUNNING]


async def followers(cluster: LocalCluster) -> list[LocalNode]:
    leader = await cluster.leader()
    return [node for node in cluster.nodes if node.name != leader]


async def leader_view(cluster: LocalCluster) -> cluster_pb2.GetStatusResponse:
    """The status of the leader."""
    async with ClusterAdmin(node.address for node in cluster.nodes) as admin:
        return await admin.status(await admin.find_leader())


async def let_lead(cluster: LocalCluster, name: str) -> None:
    """Make this node the leader."""
    async with ClusterAdmin(node.address for node in cluster.nodes) as admin:

        async def leads() -> bool:
            with suppress(KvorumError):  # the node lags, or the transfer took too long
                if (leader := await admin.find_leader()) == cluster.node(name).address:
                    return True
                await admin.transfer_leadership(leader, name)
            return False

        await until(leads)


async def agreed_content(cluster: LocalCluster) -> cluster_pb2.GetContentHashResponse:
    """Wait until all running nodes have applied the same entries. Fail if their data differs.

    Returns the hash of the data.
    """
    return await agreed([node.address for node in running(cluster)])


async def agreed(addresses: Sequence[str]) -> cluster_pb2.GetContentHashResponse:
    """Like `agreed_content`, for the nodes at these addresses."""
    contents: list[cluster_pb2.GetContentHashResponse] = []
    async with ClusterAdmin() as admin:

        async def is_applied() -> bool:
            try:
                statuses = [await admin.status(address) for address in addresses]
            except KvorumError:
                return False
            last = max(status.last_index for status in statuses)
            has_leader = any(status.role == cluster_pb2.LEADER for status in statuses)
            return has_leader and all(status.applied_index == last for status in statuses)

        async def is_hashed() -> bool:
            """Whether all hashes are from the same log entry. The log can grow at any time."""
            contents[:] = [await admin.content_hash(address) for address in addresses]
            return len({content.applied_index for content in contents}) == 1

        await until(is_applied)
        await until(is_hashed)
    first = contents[0]
    for address, content in zip(addresses, contents, strict=True):
        assert (content.revision, content.hash) == (first.revision, first.hash), (
            f"{address} holds other data: {contents}"
        )
    return first


async def assert_nothing_lost(cluster: LocalCluster, workload: Workload) -> None:
    """Check that all running nodes have the same data, and that it has all acknowledged writes."""
    await assert_kept([node.address for node in running(cluster)], workload)


async def assert_kept(addresses: Sequence[str], workload: Workload) -> None:
    """Like `assert_nothing_lost`, for the nodes at these addresses."""
    content = await agreed(addresses)
    assert content.record_count >= await assert_found(workload)


async def assert_found(workload: Workload) -> int:
    """Check that the store has all acknowledged writes. Returns the number of its keys."""
    found = {entry.key: entry.value async for entry in workload.kv.scan("work:")}
    workload.assert_matches(found)
    return len(found)
