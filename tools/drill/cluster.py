"""Three nodes behind proxies, and the faults of one node."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final, assert_never

import kvorum
from kvorum.errors import KvorumError
from kvorum.limits import MIB
from kvorum.patterns import FeatureFlags, RateLimiter
from tools.chaos.disks import Disks
from tools.chaos.faults import DELAY_MS
from tools.chaos.network import Quality, between
from tools.chaos.nodes import PATIENCE_SECONDS, Nodes, until
from tools.chaos.proxies import CLIENT, Proxies
from tools.drill.calls import log
from tools.drill.worker import FLAG, TTL_SECONDS

NAMES: Final = ("n1", "n2", "n3")
DEFAULT: Final = "default"
NAMESPACE: Final = "shop"
GROUPS: Final = (DEFAULT, NAMESPACE)
HISTORY_USERS: Final = 10_000
HISTORY_CALLS_IN_FLIGHT: Final = 200
CATCH_UP_SECONDS: Final = 300.0
"""On a busy machine, a killed node can need minutes to apply the history again."""
TRANSFER_SECONDS: Final = 25.0
"""Enough for two attempts of the nodes to return a namespace to its preferred leader."""
POLL_SECONDS: Final = 0.25
"""Frequent requests for the status would be a large part of the load."""
OUTAGE_SECONDS: Final = 3.0
"""How long `cut` prevents an election: longer than a release waits, but shorter than a call."""
DISK_BYTES: Final = 1024 * MIB
QUOTA_BYTES: Final = DISK_BYTES * 2 // 5
SMALL_DISK_FLAGS: Final = (
    f"--quota-bytes={QUOTA_BYTES}",
    f"--min-free-bytes={DISK_BYTES // 80}",
    f"--log-max-bytes={DISK_BYTES // 80}",
    f"--memory-bytes={384 * MIB}",
)
"""A twentieth of the sizes of the Helm chart, and the smallest write buffers."""


class Fault(StrEnum):
    """A graceful restart is last: it flushes the state, so a later kill has little to replay."""

    KILL = "kill"
    FREEZE = "freeze"
    SLOW = "slow"
    CUT = "cut"
    """Nobody reaches the node. At first, the other nodes do not reach each other either."""
    RESTART = "restart"


class Role(StrEnum):
    FOLLOWER = "follower"
    """The node that leads neither group."""
    DEFAULT_LEADER = "default-leader"
    NAMESPACE_LEADER = "namespace-leader"


@dataclass(frozen=True, slots=True)
class Cluster:
    nodes: Nodes
    network: Proxies
    preferred_leader: str
    """The first leader of the namespace, to which the other nodes return the leadership."""

    async def node_with(self, role: Role) -> str:
        default, namespace = leaders = await self._leaders()
        return {
            Role.FOLLOWER: next(name for name in NAMES if name not in leaders),
            Role.DEFAULT_LEADER: default,
            Role.NAMESPACE_LEADER: namespace,
        }[role]

    async def terms(self, without: str = "") -> list[int]:
        """Return the highest term of each group. The node `without` is not asked."""

        async def term(group: str) -> int:
            asked = (self.nodes.status(name, group) for name in NAMES if name != without)
            return max((one.term for one in await asyncio.gather(*asked) if one), default=0)

        return await asyncio.gather(*map(term, GROUPS))

    async def inject(self, fault: Fault, name: str) -> None:
        match fault:
            case Fault.KILL:  # Waiting for the process in the event loop would stop the proxies.
                await asyncio.to_thread(self.nodes.kill, name)
            case Fault.FREEZE:
                await asyncio.to_thread(self.nodes.pause, name)
            case Fault.SLOW:
                directions = between((name,), (*NAMES, CLIENT))
                await self.network.set(dict.fromkeys(directions, Quality(delay_ms=DELAY_MS)))
            case Fault.CUT:
                cut_off = between((name,), (*NAMES, CLIENT))
                await self.network.set(cut_off | between(NAMES, NAMES))
                await asyncio.sleep(OUTAGE_SECONDS)
                await self.network.set(cut_off)
            case Fault.RESTART:
                await self.nodes.stop(name)
            case _:
                assert_never(fault)

    async def repair(self) -> None:
        """Undo any fault. Wait until all nodes have caught up, and the leadership has returned."""
        await self.network.set({})
        await self.nodes.revive()
        for group in GROUPS:
            await self._catch_up(group)
        deadline = time.monotonic() + TRANSFER_SECONDS
        while await self.nodes.leader(NAMESPACE) != self.preferred_leader:
            if time.monotonic() > deadline:  # A node that seems degraded does not get it back.
                log.warning("%s does not lead %s again", self.preferred_leader, NAMESPACE)
                return
            await asyncio.sleep(POLL_SECONDS)

    async def has_two_leaders(self) -> bool:
        return len(set(await self._leaders())) == 2

    async def separate_leaders(self) -> None:
        """Move the leadership of `default` to another node, so that a fault hits only one role."""

        async def attempt() -> bool:
            with suppress(KvorumError):
                leader = self.nodes.places[await self.nodes.leader(DEFAULT)]
                await self.nodes.admin.transfer_leadership(leader.listen)
            return await self.has_two_leaders()

        await until("the groups have different leaders", attempt)

    async def _leaders(self) -> list[str]:
        return [await self.nodes.leader(group) for group in GROUPS]

    async def _catch_up(self, group: str) -> None:
        committed = 0

        async def have_applied() -> bool:
            nonlocal committed
            await asyncio.sleep(POLL_SECONDS)
            statuses = [one for name in NAMES if (one := await self.nodes.status(name, group))]
            if len(statuses) < len(NAMES):
                return False
            committed = committed or max(one.commit_index for one in statuses)
            return all(one.applied_index >= committed for one in statuses)

        await until(f"all nodes have applied the log of {group}", have_applied, CATCH_UP_SECONDS)


@asynccontextmanager
async def running_cluster(
    data: Path, logs: Path, history: int, *, small_disks: bool
) -> AsyncIterator[Cluster]:
    """Start the nodes, and make `history` calls in each group.

    The nodes have default settings, except with `small_disks`, which needs a mount namespace.
    """

    def pid_of(name: str) -> int | None:
        return nodes.pid_of(name)

    async with AsyncExitStack() as stack:
        network = await stack.enter_async_context(Proxies(NAMES, pid_of))
        disks = Disks(data, NAMES, may_mount=small_disks, size_bytes=DISK_BYTES)
        stack.callback(disks.remove)
        if small_disks and disks.lacks_full:
            raise SystemExit(disks.lacks_full)
        flags = SMALL_DISK_FLAGS if small_disks else ()
        disks.lacks_slow = "intercepting each fsync would slow down the nodes"
        nodes: Nodes = Nodes(logs, network.places, list(NAMES), disks, flags)
        stack.push_async_callback(nodes.admin.close)
        stack.callback(nodes.kill_all)
        await nodes.revive()
        async with kvorum.open(nodes.target, timeout=PATIENCE_SECONDS) as kv:
            await kv.namespaces.create(NAMESPACE)
            cluster = Cluster(nodes, network, await nodes.leader(NAMESPACE))
            await asyncio.gather(*(_fill(kv.namespace(group), history) for group in GROUPS))
        await cluster.repair()
        yield cluster


async def _fill(kv: kvorum.KV, history: int) -> None:
    """These calls write few bytes and cause no flush, so a killed node applies them all again."""
    limiter = RateLimiter(kv, "history", limit=100, window=TTL_SECONDS)

    async def write(numbers: Iterator[int]) -> None:
        for number in numbers:
            user = f"user-{number % HISTORY_USERS}"
            await (kv.put(f"seen:{user}", number) if number % 5 else limiter.check(user))

    numbers = iter(range(history))
    await asyncio.gather(*(write(numbers) for _ in range(HISTORY_CALLS_IN_FLIGHT)))
    await FeatureFlags(kv).turn_on(FLAG)
