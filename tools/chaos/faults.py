"""The faults. Each one is a context manager that injects the fault, and repairs it at the end.

    async with kill_leader(arena, chance) as what: ...     what: "n2", for the report

Rules of this file: all random choices use `chance`. The data for the repair is in local variables.
If this machine does not support a fault, `Fault.lacks` returns the reason, and the report contains
it.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final

import kvorum
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import PROBE_KEY
from kvorum._programs.local_cluster.processes import ProcessState
from kvorum.errors import KvorumError
from kvorumpb.v1 import cluster_pb2
from tools.chaos.disks import Disks
from tools.chaos.groups import Group
from tools.chaos.network import BLOCKED, Network, Quality, between
from tools.chaos.nodes import Nodes, until
from tools.support.slow_disk import HANG

LOSS: Final = 0.2
DELAY_MS: Final = 80
SYNC_DELAYS_SECONDS: Final = (0.02, 0.2, 0.5)
CLOCK_OFFSETS_SECONDS: Final = (-86_400, -3_600, -30, -2, 2, 30, 3_600, 86_400)
SNAPSHOT_SECONDS: Final = 0.3
"""About the duration of a snapshot, at the low rate that the nodes are given."""
FAKE_TIME: Final = "libfaketime.so.1"


@dataclass(frozen=True, slots=True)
class Arena:
    """The parts of the cluster that faults can affect."""

    nodes: Nodes
    network: Network
    disks: Disks
    groups: tuple[Group, ...]

    async def leader(self, chance: Random) -> str:
        """The leader of a random group."""
        return await self.nodes.leader(chance.choice(self.groups).name)

    async def follower(self, chance: Random) -> str:
        """A follower of a random group."""
        return chance.choice(await self.nodes.followers(chance.choice(self.groups).name))


type Strike = Callable[[Arena, Random], AbstractAsyncContextManager[str]]


@dataclass(frozen=True, slots=True)
class Fault:
    strike: Strike
    seconds: tuple[float, float]
    """The minimum and the maximum duration."""
    lacks: Callable[[Arena], str] = lambda _: ""
    """Returns the reason why this machine does not support the fault. "" if it does."""


# Processes.


@asynccontextmanager
async def kill_leader(arena: Arena, chance: Random) -> AsyncIterator[str]:
    """Kill the leader with SIGKILL, and start it again afterwards."""
    async with _killed(arena, await arena.leader(chance)) as what:
        yield what


@asynccontextmanager
async def kill_follower(arena: Arena, chance: Random) -> AsyncIterator[str]:
    async with _killed(arena, await arena.follower(chance)) as what:
        yield what


@asynccontextmanager
async def kill_all(arena: Arena, _: Random) -> AsyncIterator[str]:
    """Kill all nodes at the same time, so that acknowledged writes are only on the disks."""
    async with _killed(arena, *arena.nodes.members) as what:
        yield what


@asynccontextmanager
async def _killed(arena: Arena, *names: str) -> AsyncIterator[str]:
    for name in names:
        arena.nodes.kill(name)
    yield ", ".join(names)
    for name in names:
        arena.nodes.start(name)


@asynccontextmanager
async def pause_leader(arena: Arena, chance: Random) -> AsyncIterator[str]:
    """Suspend the leader with SIGSTOP. When it continues, there may be a new leader."""
    async with _paused(arena, await arena.leader(chance)) as what:
        yield what


@asynccontextmanager
async def pause_majority(arena: Arena, chance: Random) -> AsyncIterator[str]:
    members = arena.nodes.members
    async with _paused(arena, *chance.sample(members, len(members) // 2 + 1)) as what:
        yield what


@asynccontextmanager
async def _paused(arena: Arena, *names: str) -> AsyncIterator[str]:
    for name in names:
        arena.nodes.pause(name)
    yield ", ".join(names)
    for name in names:
        arena.nodes.resume(name)


@asynccontextmanager
async def rolling_restart(arena: Arena, _: Random) -> AsyncIterator[str]:
    """Restart the nodes with SIGTERM, one after the other, like an upgrade does."""
    names = tuple(arena.nodes.members)
    for name in names:
        await arena.nodes.restart(name)
    yield ", ".join(names)


@asynccontextmanager
async def interrupt_snapshot(arena: Arena, chance: Random) -> AsyncIterator[str]:
    """Let a follower fall behind the log. Kill it or the leader while it receives the files."""
    nodes, follower = arena.nodes, chance.choice(await arena.nodes.followers())
    states = arena.disks.data_dir(follower) / "states"
    nodes.kill(follower)
    await _write_beyond_the_logs(nodes)
    before = set(states.glob("*/*"))
    nodes.start(follower)

    async def receives() -> bool:
        return bool(set(states.glob("*/*")) - before)

    await until(f"{follower} receives files", receives)
    await asyncio.sleep(chance.uniform(0, SNAPSHOT_SECONDS))
    victim = chance.choice((follower, follower, await nodes.leader()))
    async with _killed(arena, victim):
        yield f"{victim} during a snapshot for {follower}"


async def _write_beyond_the_logs(nodes: Nodes) -> None:
    """Write until the running nodes have deleted all entries that they have now."""

    async def statuses() -> list[cluster_pb2.GetStatusResponse]:
        answers = await asyncio.gather(*map(nodes.status, nodes.running))
        return [status for status in answers if status is not None]

    last = max((status.last_index for status in await statuses()), default=0)
    async with kvorum.open(nodes.target, type="bytes") as kv:

        async def have_deleted() -> bool:
            await kv.delete(PROBE_KEY + "x" * 8000)  # a large entry that changes nothing
            return all(status.first_index > last + 1 for status in await statuses())

        await until("the nodes truncate their logs", have_deleted)


# The network.


@asynccontextmanager
async def isolate_leader(arena: Arena, chance: Random) -> AsyncIterator[str]:
    """Disconnect the leader from the other nodes. Clients can connect to all nodes."""
    leader = await arena.leader(chance)
    others = tuple(name for name in arena.nodes.members if name != leader)
    await arena.network.set(between((leader,), others))
    yield f"{leader} | {', '.join(others)}"
    await arena.network.set({})


@asynccontextmanager
async def partition(arena: Arena, chance: Random) -> AsyncIterator[str]:
    """Disconnect a random minority from the majority."""
    members = list(arena.nodes.members)
    chance.shuffle(members)
    cut = (len(members) - 1) // 2
    minority, majority = tuple(members[:cut]), tuple(members[cut:])
    await arena.network.set(between(minority, majority))
    yield f"{', '.join(minority)} | {', '.join(majority)}"
    await arena.network.set({})


@asynccontextmanager
async def bridge(arena: Arena, chance: Random) -> AsyncIterator[str]:
    """Divide the nodes into two sides. One node is connected to both, and can vote for either."""
    members = list(arena.nodes.members)
    chance.shuffle(members)
    middle, *others = members
    left, right = tuple(others[::2]), tuple(others[1::2])
    await arena.network.set(between(left, right))
    yield f"{', '.join(left)} | {middle} | {', '.join(right)}"
    await arena.network.set({})


@asynccontextmanager
async def one_way(arena: Arena, chance: Random) -> AsyncIterator[str]:
    """Block one direction: the leader can send but not receive, or the reverse."""
    leader = await arena.leader(chance)
    others = [name for name in arena.nodes.members if name != leader]
    deaf = chance.random() < 0.5
    pairs = [(other, leader) if deaf else (leader, other) for other in others]
    await arena.network.set(dict.fromkeys(pairs, BLOCKED))
    yield f"{leader} {'hears nobody' if deaf else 'is heard by nobody'}"
    await arena.network.set({})


@asynccontextmanager
async def loss(arena: Arena, _: Random) -> AsyncIterator[str]:
    async with _everywhere(arena, Quality(loss=LOSS)):
        yield f"{LOSS:.0%} of the packets between nodes"


@asynccontextmanager
async def delay(arena: Arena, _: Random) -> AsyncIterator[str]:
    async with _everywhere(arena, Quality(delay_ms=DELAY_MS)):
        yield f"{DELAY_MS} ms between nodes"


@asynccontextmanager
async def _everywhere(arena: Arena, quality: Quality) -> AsyncIterator[None]:
    members = arena.nodes.members
    pairs = [(member, other) for member in members for other in members if member != other]
    await arena.network.set(dict.fromkeys(pairs, quality))
    yield
    await arena.network.set({})


# Disks and clocks.


@asynccontextmanager
async def full_disk(arena: Arena, chance: Random) -> AsyncIterator[str]:
    """Fill the disk of the leader. The node stops when it notices this, and is otherwise killed."""
    name = await arena.leader(chance)
    arena.nodes.nodes[name].may_be_down = True
    arena.disks.fill(name)
    yield name
    if arena.nodes.nodes[name].state is not ProcessState.DEAD:
        arena.nodes.kill(name)
    arena.disks.free(name)
    arena.nodes.start(name)


@asynccontextmanager
async def power_failure(arena: Arena, _: Random) -> AsyncIterator[str]:
    """Let all nodes lose their unsynced data, so that none can repair the others."""
    nodes, names = arena.nodes, tuple(arena.nodes.members)
    nodes.look_for_accidents()
    for name in names:
        nodes.nodes[name].may_be_down = True  # it may notice the failure before it is killed
        arena.disks.cut_power(name)
    async with _killed(arena, *names) as what:
        yield what
        for name in names:
            arena.disks.restore_power(name)


@asynccontextmanager
async def slow_disk(arena: Arena, chance: Random) -> AsyncIterator[str]:
    """Delay the fsyncs of one node. Messages then arrive while it syncs."""
    name = await chance.choice((arena.leader, arena.follower))(chance)
    seconds = chance.choice(SYNC_DELAYS_SECONDS)
    with _delayed(arena, seconds, name):
        yield f"{name}: {seconds:g} s per fsync"


@asynccontextmanager
async def slow_disks(arena: Arena, chance: Random) -> AsyncIterator[str]:
    seconds = chance.choice(SYNC_DELAYS_SECONDS[:-1])
    with _delayed(arena, seconds, *arena.nodes.members):
        yield f"{seconds:g} s per fsync"


@asynccontextmanager
async def hung_disk(arena: Arena, chance: Random) -> AsyncIterator[str]:
    """Let the fsyncs of a leader hang. Another node must take over before the disk recovers."""
    nodes, group = arena.nodes, chance.choice(arena.groups).name
    await _wait_for_repairs(arena)
    name, crashes = await nodes.leader(group), chance.random() < 0.5

    async def is_replaced() -> bool:
        return await nodes.leader(group) != name

    with _delayed(arena, HANG, name):
        await until(f"{name}, whose disk hangs, is replaced as the leader of {group}", is_replaced)
        yield f"{name}, which is then killed" if crashes else name
        if crashes:
            nodes.kill(name)
    if crashes:
        nodes.start(name)


@contextmanager
def _delayed(arena: Arena, seconds: float, *names: str) -> Iterator[None]:
    for name in names:
        arena.disks.set_delay(name, seconds)
    yield
    for name in names:
        arena.disks.set_delay(name, 0)


@asynccontextmanager
async def clocks(arena: Arena, chance: Random) -> AsyncIterator[str]:
    """Restart all nodes with wrong wall clocks. The monotonic clocks are not changed."""
    for name in arena.nodes.members:
        offset = chance.choice(CLOCK_OFFSETS_SECONDS)
        arena.nodes.nodes[name].clock_offset_seconds = offset
        await arena.nodes.restart(name)
    offsets = {name: arena.nodes.nodes[name].clock_offset_seconds for name in arena.nodes.members}
    yield ", ".join(f"{name} {offset:+} s" for name, offset in offsets.items())
    for name in arena.nodes.members:
        arena.nodes.nodes[name].clock_offset_seconds = 0
        await arena.nodes.restart(name)


def find_fake_time() -> Path | None:
    """The library that changes the wall clock of a process."""
    found = sorted(Path("/usr/lib").glob(f"*/faketime/{FAKE_TIME}"))
    return found[0] if found else None


# Members.


@asynccontextmanager
async def replace_member(arena: Arena, chance: Random) -> AsyncIterator[str]:
    """Replace a node whose disk is lost by a new member."""
    nodes = arena.nodes
    await _wait_for_repairs(arena)
    lost, new = _choose_old_and_new(nodes, chance)
    nodes.kill(lost)
    nodes.members.remove(lost)  # without its votes, the node must not start again
    nodes.disks.wipe(lost)
    yield f"{lost} by {new}"
    await _add(nodes, new)
    await _remove(nodes, lost)


@asynccontextmanager
async def add_and_remove(arena: Arena, chance: Random) -> AsyncIterator[str]:
    """Add a node, and remove a running one. Its replicas move away while the fault lasts."""
    nodes = arena.nodes
    old, new = _choose_old_and_new(nodes, chance)
    await _add(nodes, new)
    nodes.nodes[old].is_leaving = True
    removing = asyncio.create_task(_remove(nodes, old))
    try:
        yield f"{new} added, {old} removed"
        await removing
    finally:
        removing.cancel()
    nodes.kill(old)
    nodes.members.remove(old)
    nodes.disks.wipe(old)


def _choose_old_and_new(nodes: Nodes, chance: Random) -> tuple[str, str]:
    """The first member always stays, so that clients know the address of a member."""
    old = chance.choice([name for name in nodes.members if name != nodes.first_members[0]])
    return old, next(name for name in nodes.places if nodes.nodes[name].process is None)


async def _wait_for_repairs(arena: Arena) -> None:
    """Wait until no group counts on a lost disk. It would not survive the loss of another one."""
    nodes = arena.nodes

    async def are_done() -> bool:
        with suppress(KvorumError):
            async with kvorum.open(nodes.target) as kv:
                return all(
                    replica.node in nodes.members
                    for namespace in await kv.namespaces.list()
                    for group in namespace.groups
                    for replica in group.replicas
                )
        return False

    await until("the replicas of removed nodes are rebuilt", are_done)


async def _add(nodes: Nodes, new: str) -> None:
    async with ClusterAdmin([nodes.places[name].listen for name in nodes.members]) as admin:
        await admin.add_member(nodes.places[new].address, name=new)
    nodes.nodes[new].joins = True
    nodes.start(new)
    nodes.members.append(new)

    async def is_voter() -> bool:
        view = await nodes.status(await nodes.leader())
        return view is not None and any(
            member.name == new and member.kind == cluster_pb2.Member.VOTER
            for member in view.members
        )

    await until(f"{new} becomes a voter", is_voter)


async def _remove(nodes: Nodes, old: str) -> None:
    """Repeat the removal until it has succeeded, because another fault may interrupt it."""

    async def is_removed() -> bool:
        async with ClusterAdmin([nodes.places[name].listen for name in nodes.members]) as admin:
            with suppress(KvorumError):
                await admin.remove_member(old)
            view = (await admin.survey()).led_view
        if view is None or view.members_changing:
            return False
        return all(member.name != old for member in view.members)

    await until(f"{old} is removed", is_removed)


def _lacks_spare_node(arena: Arena) -> str:
    spare = any(node.process is None for node in arena.nodes.nodes.values())
    return "" if spare else "every spare node was used"


FAULTS: Final = {
    "kill-leader": Fault(kill_leader, (0.5, 5)),
    "kill-follower": Fault(kill_follower, (0.5, 5)),
    "kill-all": Fault(kill_all, (0.1, 2)),
    "pause-leader": Fault(pause_leader, (0.5, 6)),
    "pause-majority": Fault(pause_majority, (0.5, 4)),
    "restart": Fault(rolling_restart, (0, 0.5)),
    "interrupt-snapshot": Fault(interrupt_snapshot, (0.1, 1)),
    "isolate-leader": Fault(isolate_leader, (1, 7)),
    "partition": Fault(partition, (1, 7)),
    "bridge": Fault(bridge, (1, 7)),
    "one-way": Fault(one_way, (1, 7)),
    "loss": Fault(loss, (3, 7)),
    "delay": Fault(delay, (3, 7), lambda arena: arena.network.lacks_delay),
    "full-disk": Fault(full_disk, (2, 5), lambda arena: arena.disks.lacks_full),
    "power-failure": Fault(power_failure, (0.5, 2), lambda arena: arena.disks.lacks_full),
    "slow-disk": Fault(slow_disk, (2, 12), lambda arena: arena.disks.lacks_slow),
    "slow-disks": Fault(slow_disks, (2, 6), lambda arena: arena.disks.lacks_slow),
    "hung-disk": Fault(hung_disk, (0.5, 8), lambda arena: arena.disks.lacks_slow),
    "clocks": Fault(
        clocks,
        (1, 4),
        lambda arena: "" if arena.nodes.fake_time_library else f"there is no {FAKE_TIME}",
    ),
    "replace": Fault(replace_member, (0.1, 2), _lacks_spare_node),
    "add-and-remove": Fault(add_and_remove, (0.1, 2), _lacks_spare_node),
}
