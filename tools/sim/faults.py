"""Injects faults, and repairs them.

Each kind of fault in plan.py is a method of `Faults`. It injects the fault, and returns a function
that repairs it. `heal` repairs all faults at once.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from random import Random
from typing import Final, Protocol

from kvorum_node.group.group import Group
from kvorum_node.raft.types import NodeId, ProposalRefused
from tools.sim.actors.operators import Operators
from tools.sim.groups import Groups
from tools.sim.plan import KINDS, Fault
from tools.sim.world.host import Host
from tools.sim.world.network import Link, Network
from tools.sim.world.scheduler import Scheduler
from tools.sim.world.streams import Streams

type End = Callable[[], None]

NEEDLESS_SNAPSHOT_CHANCE: Final = 0.3
"""The probability that a delay of messages begins with snapshots that no follower needs."""


def nothing() -> None:
    """The result of a fault that could not be injected."""


class Surroundings(Protocol):
    scheduler: Scheduler
    network: Network
    hosts: dict[NodeId, Host]
    streams: Streams
    groups: Groups
    tick_us: int
    sync_us: int
    busy_us: int

    def restart(self, host: Host) -> None: ...
    def lose_disks(self, host: Host) -> bool: ...
    def expect_end(self, host: Host) -> None: ...
    def note(self, *what: object) -> None: ...


class Faults:
    def __init__(
        self, around: Surroundings, operators: Operators, planned: Iterator[Fault]
    ) -> None:
        self.counts: Counter[str] = Counter()
        """The number of injected faults, by kind."""
        self.begun: list[int] = []
        """The numbers of the injected faults."""
        self._around = around
        self._operators = operators
        self._planned = planned
        self._open: dict[int, End] = {}
        self._over = False
        self._kinds: dict[str, Callable[[Random], End]] = {
            kind: getattr(self, f"_{kind.replace(' ', '_')}") for kind in KINDS
        }
        self._plan_next()

    def heal(self) -> None:
        """Repair all faults, and inject no more."""
        self._over = True
        self._operators.go_home()
        for number in sorted(self._open):
            self._end(number)

    def _plan_next(self) -> None:
        fault = next(self._planned, None)
        if fault is not None:
            scheduler = self._around.scheduler
            begins_us = int(fault.begins * self._around.tick_us)
            scheduler.after(begins_us - scheduler.now_us, self._begin, fault)

    def _begin(self, fault: Fault) -> None:
        if self._over:
            return
        self._around.note("fault", fault.number, fault.kind)
        end = self._kinds[fault.kind](Random(fault.seed))
        if end is not nothing:
            self.counts[fault.kind] += 1
            self.begun.append(fault.number)
            self._open[fault.number] = end
            lasts_us = int(fault.lasts * self._around.tick_us)
            self._around.scheduler.after(lasts_us, self._end, fault.number)
        self._plan_next()

    def _end(self, number: int) -> None:
        if number in self._open:
            self._around.note("fault is over", number)
            self._open.pop(number)()

    # The affected hosts.

    def _hosts(self) -> list[Host]:
        return [self._around.hosts[node] for node in sorted(self._around.hosts)]

    def _running(self) -> list[Host]:
        return [host for host in self._hosts() if host.is_up and not host.paused]

    def _leaders(self) -> list[Host]:
        return [host for host in self._running() if led_by(host)]

    def _victim(self, random: Random, hosts: Sequence[Host]) -> Host | None:
        """A random host. None in most cases in which no majority would remain."""
        idle = len(self._hosts()) - len(self._running())
        spare = (len(self._hosts()) - 1) // 2
        if not hosts or (idle >= spare and random.random() < 0.8):
            return None
        return random.choice(hosts)

    # Processes.

    def _crash(self, random: Random) -> End:
        """Also crashes the recipient of the next snapshot, and the next host that creates or
        deletes a replica. Chance alone would rarely do this."""
        end = self._crash_one(self._victim(random, self._running()))
        if end is not nothing:
            crash_soon = partial(self._crash_soon, random)
            self._around.streams.at_last_chunk = self._around.groups.at_next_replica = crash_soon
        return end

    def _crash_soon(self, random: Random, host: Host) -> None:
        around, process = self._around, host.process

        def crash() -> None:
            if not self._over and process is not None and host.process is process:
                around.scheduler.after(random.randint(1, 5 * around.tick_us), self._crash_one(host))

        around.scheduler.after(random.randint(0, 6 * around.sync_us + around.busy_us), crash)

    def _crash_leader(self, random: Random) -> End:
        return self._crash_one(self._victim(random, self._leaders()))

    def _crash_one(self, host: Host | None) -> End:
        if host is None:
            return nothing
        host.crash()
        return lambda: self._around.restart(host)

    def _power_loss(self, random: Random) -> End:
        del random
        hosts = [host for host in self._hosts() if host.is_up]
        for host in hosts:
            host.crash()

        def end() -> None:
            for host in hosts:
                self._around.restart(host)

        return end

    def _stop(self, random: Random) -> End:
        host = self._victim(random, self._running())
        if host is None or host.process is None:
            return nothing
        self._around.note("stop", host)
        host.process.stop()
        return lambda: None  # `ended` restarts the process

    def _pause(self, random: Random) -> End:
        return self._pause_one(self._victim(random, self._running()))

    def _pause_leader(self, random: Random) -> End:
        return self._pause_one(self._victim(random, self._leaders()))

    def _pause_one(self, host: Host | None) -> End:
        if host is None:
            return nothing
        host.pause()
        return host.resume

    # Links.

    def _cut(self, links: list[Link]) -> End:
        network = self._around.network
        network.break_links(links)
        return lambda: network.mend_links(links)

    def _isolate(self, random: Random) -> End:
        return self._isolate_one(random, self._hosts())

    def _isolate_leader(self, random: Random) -> End:
        return self._isolate_one(random, self._leaders())

    def _isolate_one(self, random: Random, hosts: Sequence[Host]) -> End:
        if not hosts:
            return nothing
        inside = [random.choice(hosts).node]
        return self._cut(self._between(inside, both=True))

    def _overthrow(self, random: Random) -> End:
        """Disconnect a leader whose clock is slow, so that the other nodes elect a new one."""
        leaders = self._leaders()
        if not leaders:
            return nothing
        host = random.choice(leaders)
        host.set_clock(rate=0.1)
        mend = self._cut(self._between([host.node], both=True))

        def end() -> None:
            mend()
            host.set_clock(rate=1.0)

        return end

    def _split(self, random: Random) -> End:
        nodes = sorted(self._around.hosts)
        inside = random.sample(nodes, random.randint(1, max(1, len(nodes) - 1)))
        return self._cut(self._between(sorted(inside), both=True))

    def _one_way(self, random: Random) -> End:
        """Some nodes can send but not receive, or the reverse."""
        nodes = sorted(self._around.hosts)
        inside = random.sample(nodes, random.randint(1, max(1, len(nodes) - 1)))
        return self._cut(self._between(sorted(inside), both=False))

    def _ring(self, random: Random) -> End:
        """Each node is connected only to its two neighbors, so each sees another set of nodes."""
        nodes = random.sample(sorted(self._around.hosts), len(self._around.hosts))
        count = len(nodes)
        return self._cut(
            [
                (a, b)
                for m, a in enumerate(nodes)
                for n, b in enumerate(nodes)
                if (m - n) % count not in (0, 1, count - 1)
            ]
        )

    def _between(self, inside: Sequence[NodeId], *, both: bool) -> list[Link]:
        outside = [node for node in sorted(self._around.hosts) if node not in inside]
        links: list[Link] = [(a, b) for a in inside for b in outside]
        return [*links, *((b, a) for a, b in links)] if both else links

    def _loss(self, random: Random) -> End:
        return self._change_network("loss", random.uniform(0.05, 0.5))

    def _duplication(self, random: Random) -> End:
        return self._change_network("duplication", random.uniform(0.05, 0.5))

    def _delay(self, random: Random) -> End:
        end = self._change_network("late", random.uniform(0.05, 0.5))
        if random.random() < NEEDLESS_SNAPSHOT_CHANCE:
            self._send_needless_snapshots(random)
        return end

    def _send_needless_snapshots(self, random: Random) -> None:
        """Let a leader send snapshots to followers that also get its entries.

        A leader does this if an acknowledgement arrives just after a snapshot has begun. The
        entries can then overtake the snapshot. Chance alone would rarely do this. A node below the
        feature level never gets a snapshot, because the leader refuses its replies.
        """
        if leaders := self._leaders():
            host = random.choice(leaders)
            assert host.process is not None
            group = random.choice(led_by(host))
            level = group.feature_level
            too_old = {other.node for other in self._hosts() if other.version.supported < level}
            raft = group.raft
            raft.snapshots_to.extend(sorted(raft.configuration.members - {raft.node} - too_old))
            host.process.node.driver.wake()
            host.process.poke()

    def _change_network(self, what: str, by: float) -> End:
        network = self._around.network
        setattr(network, what, getattr(network, what) + by)
        return lambda: setattr(network, what, max(0.0, getattr(network, what) - by))

    # Disks.

    def _slow_disk(self, random: Random) -> End:
        host = random.choice(self._hosts())
        host.slowness = random.choice((10.0, 50.0, 200.0))

        def end() -> None:
            host.slowness = 1.0

        return end

    def _stalling_disk(self, random: Random) -> End:
        """A disk hangs again and again, for about as long as it takes to replace a leader."""
        around, is_over = self._around, False
        host = random.choice(random.choice((self._leaders(), [])) or self._hosts())

        def stall() -> None:
            if not is_over:
                self.counts["stalling disk: stalls"] += 1
                host.disk_hangs = True
                around.scheduler.after(random.randint(4, 20) * around.tick_us, release)

        def release() -> None:
            if not is_over:
                host.release_disk()
                around.scheduler.after(random.randint(1, 30) * around.tick_us, stall)

        def end() -> None:
            nonlocal is_over
            is_over = True
            host.release_disk()

        stall()
        return end

    def _hanging_disk(self, random: Random) -> End:
        """No sync finishes, while messages arrive. Some hosts crash before their disk recovers.

        Some cannot send, so that a new leader replaces the entries that they are syncing.
        """
        host = self._victim(random, random.choice((self._leaders, self._running))())
        if host is None:
            return nothing
        host.disk_hangs = True
        mend = self._cut(self._between([host.node], both=False) if random.random() < 0.5 else [])

        def end() -> None:
            mend()
            if random.random() < 0.3 and host.is_up:
                self._crash_one(host)()
            host.release_disk()

        return end

    def _sync_error(self, random: Random) -> End:
        return self._break_disk("fail_sync", random)

    def _write_error(self, random: Random) -> End:
        return self._break_disk("fail_write", random)

    def _break_disk(self, what: str, random: Random) -> End:
        """The next use of the disk fails, which ends the process. Later, the disk works again."""
        host = self._victim(random, self._running())
        if host is None:
            return nothing
        disk = host.log_disk if random.random() < 2 / 3 else random.choice(host.disks[1:])
        process = host.process
        setattr(disk, what, True)

        def end() -> None:
            setattr(disk, what, False)
            if disk.failed and host.process is process and not host.paused:
                self._around.expect_end(host)

        return end

    # Clocks.

    def _clock_rate(self, random: Random) -> End:
        host = random.choice(self._hosts())
        host.set_clock(rate=random.choice((0.2, 0.5, 0.9, 1.1, 2.0, 5.0)))
        return lambda: host.set_clock(rate=1.0)

    def _clock_jump(self, random: Random) -> End:
        """The steady clock jumps forward, like that of a virtual machine that was suspended."""
        host = random.choice(self._hosts())
        host.set_clock(forward_seconds=random.choice((0.1, 1.0, 100.0)))
        return lambda: None

    def _wall_clock(self, random: Random) -> End:
        host = random.choice(self._hosts())
        offset_ms = random.choice((-1, 1)) * random.choice((10, 1000, 5 * 60_000, 10**7))
        host.set_wall_clock(offset_ms)
        return lambda: None

    # Actions of operators.

    def _transfer(self, random: Random) -> End:
        """Transfer leadership to a random node."""
        leaders = self._leaders()
        if not leaders:
            return nothing
        host = random.choice(leaders)
        assert host.process is not None
        raft = random.choice(led_by(host)).raft
        others = sorted(raft.configuration.voters - {raft.node})
        if not others:
            return nothing
        try:
            raft.transfer_leadership(random.choice(others))
        except ProposalRefused:
            return nothing
        host.process.node.driver.wake()
        host.process.poke()
        return lambda: None

    def _change_members(self, random: Random) -> End:
        running = [host.process for host in self._running() if host.process is not None]
        leaders = [process for process in running if process.group.leads]
        if not leaders:
            return nothing
        self._operators.change_members(random.choice(leaders), random)
        return lambda: None

    def _lose_disks(self, random: Random) -> End:
        """Lose a machine with its disks. A node with the same ID must not return."""
        hosts = self._hosts()
        return (lambda: None) if self._around.lose_disks(random.choice(hosts)) else nothing


def led_by(host: Host) -> list[Group]:
    """The groups in which the process considers itself the leader."""
    groups = () if host.process is None else host.process.groups.values()
    return [group for group in groups if group.leads]
