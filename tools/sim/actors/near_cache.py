"""Simulated programs that read through the real `NearCache`. They write, are paused and are killed.

    NearProgram    reads and writes a few keys, and checks each result
    _Backend       its backend: unlike that of other programs, it has real watches
    _Feed          a watch, which continues at another node if its node is silent

The check uses the states of the model, one for each committed entry. A result must be that of a
state that is not older than any of these:

- the newest state `max_staleness` before the call began
- the newest state when the last write of the key through the cache ended
- the state that an earlier result for the key has shown

A hit must also not be older than a change that the watch has reported.

Some answers to reads are delayed, so that the watch overtakes them. The programs do not use leases,
because the simulator also makes the clocks of nodes wrong.
"""

import asyncio
from bisect import bisect_right
from collections import Counter, deque
from contextlib import suppress
from typing import Any, Final, cast

from kvorum import KV, Entry
from kvorum._transport.embedded.feed import Assembly
from kvorum.entry import instant
from kvorum.errors import Compacted, KvorumError
from kvorum.patterns import NearCache
from kvorum.patterns.near_cache.copies import Copies
from kvorumpb.v1.kv_pb2 import Call, GetRequest, Reply
from kvorumpb.v1.watch_pb2 import BeginWatch, Changes, Progress, WatchResponse
from tools.sim.actors.programs import CheckedBackend, Program
from tools.sim.actors.watchers import Stream
from tools.sim.world.scheduler import SECOND

WITH_NEAR_CACHES: Final = 0.15
"""The share of the runs that have these programs."""
PREFIX: Final = "near:"
KEYS: Final = ("near:1", "near:2", "near:3")
STALENESS_TICKS: Final = 6
SILENT_TICKS: Final = 15
"""The time without a message after which a watch leaves its node."""
DELAYED: Final = 0.5
"""The probability that the answer to a read is delayed."""
STALLED: Final = 0.15
"""The probability that a watch stalls, while confirmations continue."""

_confirm = Copies.confirm

MUTANTS: Final = (
    (
        "keep-an-overtaken-read",
        "a near cache drops an answer if the watch has reported a newer change of the key",
        *(Copies, "_is_overtaken", lambda *_: False),
    ),
    (
        "confirm-before-the-watch",
        "a confirmation extends copies only when the watch has reported its revision",
        *(Copies, "confirm", lambda self, sent_ns, _, keys: _confirm(self, sent_ns, 0, keys)),
    ),
    (
        "confirm-touched-keys",
        "a confirmation removes the copies whose TTL has changed",
        *(Copies, "confirm", lambda self, ns, at, keys: _confirm(self, ns, at, keys and ())),
    ),
    (
        "keep-a-copy-after-a-write",
        "a write through a near cache makes the copy of its key void",
        *(Copies, "forget", lambda *_: None),
    ),
)
"""The arguments for `Mutant` in mutants.py."""


class NearProgram(Program):
    pause_chance = 0.01

    def __init__(self, number: int, **surroundings: Any) -> None:
        super().__init__(number, **surroundings)
        self.staleness_seconds = STALENESS_TICKS * self.tick_us / SECOND
        self.reported: Counter[str] = Counter()
        """For each key, the revision of the last change that a watch has passed to the cache."""
        self._times_us = [0]
        self._positions = [0]
        """For each of these times, the position of the newest state in `Oracle.states`."""
        self._note_position()

    def connect(self) -> CheckedBackend:
        return _Backend(self)

    async def work(self, kv: KV) -> None:
        max_bytes = self.random.choice((1_000, 100_000, 100_000))
        near = NearCache(kv, PREFIX, self.staleness_seconds, max_bytes, consistency="linearizable")
        floors: Counter[str] = Counter()
        await asyncio.gather(
            self._write_keys(kv, near, floors), *(self._read_key(near, key, floors) for key in KEYS)
        )

    async def _read_key(self, near: NearCache, key: str, floors: Counter[str]) -> None:
        while True:
            await self.rest()
            with suppress(KvorumError):
                await self._read(near, key, floors)

    async def _write_keys(self, kv: KV, near: NearCache, floors: Counter[str]) -> None:
        random = self.random
        while True:
            await self.rest()
            key, ttl = random.choice(KEYS), random.choice((0.1, 1, 60))
            with suppress(KvorumError):
                match random.choice(("own", "race", "race", "touch", "delete")):
                    case "own":
                        await near.add(key)
                        floors[key] = len(self.oracle.states) - 1
                    case "race":
                        near.forget(key)
                        writing = kv.atomic().put(key, random.randrange(1000)).commit()
                        both = (self._read(near, key, floors), writing)
                        await asyncio.gather(*both, return_exceptions=True)
                    case "touch":
                        await near.add(key)
                        await self._read(near, key, floors)
                        await kv.touch(key, ttl)
                    case _:
                        await kv.atomic().delete(key).commit()
            # The next change of the key would remove a wrong copy.
            await asyncio.sleep(random.expovariate(0.5 / self.staleness_seconds))

    async def _read(self, near: NearCache, key: str, floors: Counter[str]) -> None:
        oldest_us = self.scheduler.now_us - STALENESS_TICKS * self.tick_us
        in_time = self._positions[max(bisect_right(self._times_us, oldest_us) - 1, 0)]
        floor = floors[key]
        try:
            entry = near.peek(key, type="bytes")
        except KeyError:
            self.counts["near misses"] += 1
            entry = await near.get(key, type="bytes")
        else:
            self.counts["near hits"] += 1
            if entry is not None and entry.revision < self.reported[key]:
                self.oracle.report(f"near cache: left behind: {key} was {entry}")
        if self._first_state(key, entry, in_time) is None:
            self.oracle.report(f"near cache: too old: {key} was {entry}")
        elif (position := self._first_state(key, entry, floor)) is None:
            self.oracle.report(f"near cache: back in time: {key} was {entry}")
        else:
            floors[key] = max(floors[key], position)

    def _first_state(self, key: str, entry: Entry[bytes] | None, floor: int) -> int | None:
        """The position of the first state from the floor on in which the key has this entry."""
        result = None if entry is None else (entry.revision, entry.value, entry.expires_at)
        for position, (log_time_ms, cells) in enumerate(self.oracle.states[floor:], floor):
            cell, found = cells.get(key.encode()), None
            if cell is not None and not 0 < cell.expire_time_ms <= log_time_ms:
                expires_at = instant(cell.expire_time_ms) if cell.expire_time_ms else None
                found = (cell.revision, cell.value, expires_at)
            if found == result:
                return position
        return None

    def _note_position(self) -> None:
        """This runs outside of the program, and therefore also during its pauses."""
        self._times_us.append(self.scheduler.now_us)
        self._positions.append(len(self.oracle.states) - 1)
        self.scheduler.after(self.tick_us, self._note_position)


class _Backend(CheckedBackend):
    async def call(self, call: Call, *, timeout_seconds: float) -> Reply:
        reply = await super().call(call, timeout_seconds=timeout_seconds)
        random = self._program.random
        if call.list.HasField("range") and random.random() < DELAYED:
            await asyncio.sleep(random.uniform(0, 3) * self._program.tick_us / SECOND)
        return reply

    def watch(self, begin: BeginWatch, *, timeout_seconds: float) -> Any:
        return _Feed(cast("NearProgram", self._program), self, begin, timeout_seconds)


class _Feed:
    """For its streams, it has the attributes and methods of a `Watcher`."""

    quiet = 0, 0

    def __init__(
        self,
        program: NearProgram,
        backend: CheckedBackend,
        begin: BeginWatch,
        timeout_seconds: float,
    ) -> None:
        self.link, self.random = program.link, program.random
        self.network, self.scheduler = program.around.network, program.scheduler
        self._program = program
        self._backend = backend
        self._request = begin
        self._timeout_seconds = timeout_seconds
        self._begun: int | None = None
        self._stream: Stream | None = None
        self._assembly = Assembly()
        self._responses: deque[WatchResponse] = deque()
        self._heard: deque[Changes | Progress] = deque()
        self._arrived = asyncio.Event()

    async def begin(self) -> int:
        if self._begun is None:
            call = Call(get=GetRequest(key=PREFIX.encode()))
            reply = await self._backend.call(call, timeout_seconds=self._timeout_seconds)
            self._begun = self._request.after_revision = reply.get.revision
        return self._begun

    async def next(self, *, progress: bool) -> Changes | Progress:
        del progress  # This feed returns each report.
        while not self._heard:
            try:
                await self._receive()
            except Compacted:
                raise
            except KvorumError, TimeoutError:
                await self.close()
        if self.random.random() < STALLED:
            await asyncio.sleep(self.random.uniform(0, 3) * self._program.staleness_seconds)
        heard = self._heard.popleft()
        for change in heard.changes if isinstance(heard, Changes) else ():
            self._program.reported[change.key.decode()] = heard.revision
        return heard

    async def close(self) -> None:
        if self._stream is not None:
            self._stream.hang_up()
        self._stream, self._assembly = None, Assembly()
        self._responses.clear()

    async def _receive(self) -> None:
        if self._stream is None:
            hosts, request = self._program.around.hosts, BeginWatch()
            request.CopyFrom(self._request)
            host = hosts[self.random.choice(sorted(hosts))]
            self._stream = Stream(cast("Any", self), host, self._program.oracle.group, request)
            self._stream.open()
        async with asyncio.timeout(SILENT_TICKS * self._program.tick_us / SECOND):
            while not self._responses:
                self._arrived.clear()
                await self._arrived.wait()
        for update in self._responses.popleft().updates:
            heard = self._assembly.add(update)
            if isinstance(heard, Changes | Progress):
                self._request.after_revision = heard.revision
                self._heard.append(heard)

    def hears(self, stream: Stream, response: WatchResponse) -> bool:
        if stream is not self._stream or not self._backend.is_open:
            return False
        self._responses.append(response)
        self._program.call(self._arrived.set)
        return True

    def rest_us(self) -> int:
        return 0
