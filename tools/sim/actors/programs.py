"""Simulated programs that use locks, elections and job queues. They are paused and killed.

    Program           a process of a user, with the real patterns and its own event loop
    CheckedBackend    passes its calls to the real `ClusterBackend`, and the results to the oracle
    judge_programs    checks the committed writes:

        lock, election    no write succeeds after one with a higher fencing token
        queue             no job takes effect twice

Watches always end with COMPACTED after a while. A program that waits therefore has to read again,
which may be too early or too late.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, contextmanager, suppress
from datetime import UTC, datetime
from random import Random
from typing import TYPE_CHECKING, Any, Final, cast
from unittest import mock

from kvorum import KV, Atomic, limits
from kvorum._calls import releasing, renewed_lease
from kvorum._transport.backend import Backend
from kvorum._transport.cluster.backend import ClusterBackend
from kvorum._transport.connection import Connection
from kvorum.errors import Closed, Compacted, Conflict, KvorumError
from kvorum.patterns import Election, Job, Lock, Queue, Term, election
from kvorum.patterns.near_cache import near_cache, updater
from kvorum.patterns.queue import intake, queue, records, search
from kvorum.patterns.shared import leases, wait_queue
from kvorum_node.raft.types import DEFAULT_GROUP
from kvorumpb.v1.kv_pb2 import Call, Reply
from kvorumpb.v1.namespace_pb2 import GroupInfo
from kvorumpb.v1.watch_pb2 import BeginWatch, Changes
from tools.model.store import PUT, Model
from tools.sim.checks.oracle import Oracle, Report, only_reads, same_result
from tools.sim.world.loop import NodeLoop
from tools.sim.world.scheduler import SECOND
from tools.sim.world.sessions import Dialer, address_of

if TYPE_CHECKING:
    from tools.sim.simulation import Simulation

TTL_TICKS: Final = (4, 12)
PAUSED: Final = 0.1
"""The probability that a program is paused during a rest."""
TIMEOUT_TICKS: Final = 30
"""The timeout of a call."""


def judge_programs(model: Model, report: Report) -> None:
    """Check all committed writes."""
    puts = [event for some in model.events.values() for event in some if event.kind == PUT]
    for kind in ("lock", "election"):
        key = f"written:{kind}".encode()
        tokens = [int(put.cell.value) for put in puts if put.key == key and put.cell is not None]
        if tokens != sorted(tokens):
            report(f"{kind}: somebody wrote with a token that was out of date: {tokens}")
    effects = Counter(put.key for put in puts if put.key.startswith(b"effect:"))
    if repeated := [key for key, times in effects.items() if times > 1]:
        report(f"queue: jobs took effect more than once: {repeated}")


_NEW_YEAR: Final = datetime(2026, 1, 1, tzinfo=UTC)


@contextmanager
def adapted_patterns(random: Random) -> Iterator[None]:
    """Let the patterns take random names from the seed, and use simulated time and short pauses."""

    def token_hex(size: int) -> str:
        return random.randbytes(size).hex()

    def steady_ns() -> int:
        return int(asyncio.get_running_loop().time() * updater.SECOND_NS)

    with (
        mock.patch.object(near_cache, "steady_ns", steady_ns),
        mock.patch.object(updater, "steady_ns", steady_ns),
        mock.patch.object(updater, "_MIN_INTERVAL_SECONDS", 0.01),
        mock.patch.object(updater, "_RESTART_SECONDS", 0.05),
        mock.patch.object(limits, "MIN_PROGRESS_INTERVAL_MS", 10),
        mock.patch.object(wait_queue.secrets, "token_hex", token_hex),
        mock.patch.object(releasing, "_WAIT_SECONDS", 0.1),
        mock.patch.object(releasing, "_PAUSE_SECONDS", 0.01),
        # The simulated event loop accepts no work from threads.
        mock.patch.object(Connection, "start", lambda _, work: asyncio.create_task(work())),
        # The garbage collector must not decide when a watch ends.
        mock.patch("kvorum._transport.namespace.finalize", side_effect=lambda *_: mock.Mock()),
        mock.patch.object(renewed_lease, "_RETRY_SECONDS", 0.01),
        mock.patch.object(leases, "this_process", return_value="simulated"),
        mock.patch.object(election, "_RETRY_SECONDS", 0.01),
        mock.patch.object(intake, "_RETRY_SECONDS", 0.01),
        # The time of a client only affects the order of the jobs.
        mock.patch.object(queue, "datetime", mock.Mock(now=lambda _: _NEW_YEAR)),
        mock.patch.object(records, "_last_time", _NEW_YEAR.replace(year=1970)),
        mock.patch.object(search, "SystemRandom", return_value=random),
        # Real time must not affect a run, so each round trip of a call gets the whole timeout.
        mock.patch("kvorum._calls.deadline.monotonic", float),
        mock.patch("kvorum._calls.deadline.SystemRandom", return_value=random),
    ):
        yield


class Program:
    pause_chance = PAUSED

    def __init__(
        self,
        number: int,
        *,
        around: Simulation,
        oracle: Oracle,
        random: Random,
        kind: str,
    ) -> None:
        self.number = number
        self.counts: Counter[str] = Counter()
        self.around = around
        self.scheduler = around.scheduler
        self.oracle = oracle
        self.random = random
        self.tick_us = around.tick_us
        self._kind = kind
        self._timers: set[float] = set()
        self._paused = False
        self._start()
        self._plan_restart()

    @property
    def link(self) -> int:
        """The end of the program on the network. Clients and watchers have higher numbers."""
        return -200 - self.number

    @property
    def tick_seconds(self) -> float:
        """The duration of a tick on the clock of the program."""
        return self.tick_us / SECOND

    def call(self, function: Callable[..., object], *arguments: object) -> None:
        """Let the program call a function because of an event from outside."""
        self._loop.call_soon(function, *arguments)
        self._run()

    def kill(self) -> None:
        """End the program without releasing locks or jobs."""
        self._paused = False
        self._backend.kill()
        self._loop.end()

    def on_message(self, message: bytes) -> None:
        """The client sends a SessionRequest."""

    def judge(self) -> None:
        """Check the committed writes of this program, at the end of a run."""

    # Start, pause and end.

    def _start(self) -> None:
        self._loop = NodeLoop(self)
        self._backend = self.connect()
        seconds = TIMEOUT_TICKS * self.tick_seconds
        kv = KV(self._backend, target="simulated", timeout=seconds, type="json")
        self._loop.create_task(self.work(kv))
        self.scheduler.after(1, self._run)

    def _run(self) -> None:
        if not self._paused:
            self._loop.wake_timers()
            self._loop.run(iterations=1000)

    def _plan_restart(self) -> None:
        self.scheduler.after(self.random.randint(1, 200) * self.tick_us, self._restart)

    def _restart(self) -> None:
        if self._backend.is_open:
            self.counts["killed"] += 1
            self.kill()
            self._start()
            self._plan_restart()

    def _pause(self) -> None:
        self.counts["paused"] += 1
        self._paused = True
        self.scheduler.after(self.random.randint(1, 30) * self.tick_us, self._resume)

    def _resume(self) -> None:
        self._paused = False
        self._run()

    # The work of the program.

    def connect(self) -> CheckedBackend:
        return CheckedBackend(self)

    async def work(self, kv: KV) -> None:
        await {"lock": self._lock, "election": self._lead, "queue": self._do_jobs}[self._kind](kv)

    # `cancel=False`: the program continues after it has lost a lock, so that it writes too late.

    async def _lock(self, kv: KV) -> None:
        while True:
            lock = Lock(kv, "a", ttl=self._ttl(), cancel=False)
            with suppress(KvorumError):
                async with lock as held:
                    await self._write(kv, "lock", held.fencing_token, held.check)
            await self.rest()

    async def _lead(self, kv: KV) -> None:
        candidate = Election(kv, "a", candidate=f"p{self.number}", ttl=self._ttl())
        terms = cast("AsyncIterator[Term]", candidate.__aiter__())
        async with aclosing(cast("Any", terms)):
            async for term in terms:
                with suppress(KvorumError):
                    await self._write(kv, "election", term.fencing_token, term.check)

    async def _write(
        self, kv: KV, kind: str, token: int, check: Callable[[Atomic], Atomic]
    ) -> None:
        for _ in range(3):
            await self.rest()
            try:
                await check(kv.atomic()).put(f"written:{kind}", token).commit()
                self.counts[f"{kind} writes"] += 1
            except Conflict:
                self.counts[f"{kind} writes refused"] += 1

    async def _do_jobs(self, kv: KV) -> None:
        """Finish jobs, and add a new job after each."""
        emails = Queue(kv, "q")
        with suppress(KvorumError):
            await emails.put(0)
        jobs = cast("AsyncIterator[Job[int]]", emails.consume(lease=self._ttl()))
        async with aclosing(cast("Any", jobs)):
            async for job in jobs:
                async with job:
                    await self.rest()
                    await job.finish(kv.atomic().add(f"effect:{job.id}"))
                    self.counts["jobs done"] += 1
                    await emails.put(0)

    async def rest(self) -> None:
        """Wait for a random time. The program may be paused during this time."""
        if self.random.random() < self.pause_chance:
            self._pause()
        await asyncio.sleep(self.random.expovariate(1.0) * self.tick_seconds)

    def _ttl(self) -> float:
        return self.random.choice(TTL_TICKS) * self.tick_seconds

    # Called by the event loop.

    def time(self) -> float:
        return self.scheduler.now_us / self.tick_us * self.tick_seconds

    def timer_set(self, when: float) -> None:
        # The loop repeats its next timer in each run. The repetitions would use up all events.
        if when not in self._timers:
            self._timers.add(when)
            ticks = (when - self.time()) / self.tick_seconds
            self.scheduler.after(int(ticks * self.tick_us) + 1, self._on_timer, when)

    def _on_timer(self, when: float) -> None:
        self._timers.remove(when)
        self._run()

    def in_thread(self, *_: object) -> None:
        raise AssertionError("the patterns use no threads")

    def unhandled(self, message: str, error: BaseException | None) -> None:
        if self._backend.is_open:
            self.oracle.report(f"program: {message}: {error!r}")


class CheckedBackend:
    """The backend of the store of a program. Its first call opens the real backend."""

    def __init__(self, program: Program) -> None:
        self._program = program
        self._dialer = Dialer(
            program.around, program.link, program.call, program.random, program.on_message
        )
        self._root: ClusterBackend | None = None

    @property
    def is_open(self) -> bool:
        return not self._dialer.is_dead

    async def call(self, call: Call, *, timeout_seconds: float) -> Reply:
        oracle = self._program.oracle
        floor = oracle.floor()
        reply = await (await self._group()).call(call, timeout_seconds=timeout_seconds)
        if not only_reads(transaction := call.txn.transaction):
            identity, result = (
                (call.txn.origin.client_id, call.txn.origin.sequence),
                reply.txn.result,
            )
            oracle.written(identity, transaction, floor, lambda ran: same_result(result, ran))
        return reply

    def watch(self, begin: BeginWatch, *, timeout_seconds: float) -> Feed:
        del timeout_seconds
        return Feed(self._program, begin.after_revision)

    async def close(self) -> None:
        """The store calls this when its namespace was dropped."""
        self.kill()

    def kill(self) -> None:
        """Send nothing more, and do not replace the streams whose tasks are cancelled."""
        self._dialer.is_dead = True
        if self._root is not None:
            for backend in (self._root, *self._root._connections.groups.values()):
                backend._closed = True

    async def _group(self) -> Backend:
        if not self.is_open:
            raise Closed("the program was killed")
        around, group = self._program.around, self._program.oracle.group
        if self._root is None:
            target = map(address_of, sorted(around.hosts or around.founders.members))
            self._root = ClusterBackend(target, dial=self._dialer)
        return self._root if group == DEFAULT_GROUP else await self._root.group(GroupInfo(id=group))


class Feed:
    """A watch that ends before it has reported a change."""

    quiet = 0, 0

    def __init__(self, program: Program, revision: int) -> None:
        self._program = program
        self._revision = revision

    async def begin(self) -> int:
        return self._revision

    async def next(self, *, progress: bool) -> Changes:
        del progress
        await self._program.rest()
        raise Compacted("the store forgets everything")

    async def request_progress(self, revision: int | None) -> int:
        raise NotImplementedError

    async def close(self) -> None:
        pass
