"""Simulated programs whose writes overlap, time out and are cancelled.

They check the promises of the client (docs/reference/semantics.md, "The order of writes"). Each
write puts a new value, so the committed log shows when and how often it was applied:

    once    A write is applied at most once. It is not applied if its error says so.
    fence   A write that has ended is never applied after a write that begins later.
    order   Writes that overlap are applied in the order in which they began. Only a write that has
            failed or was sent again may be overtaken, or one during which the leader has changed.

The clock of these programs shows 0.1 s for each tick, as with the default settings of a node. The
timeouts of the client then have their usual relation to the duration of an election.
"""

import asyncio
from dataclasses import dataclass
from itertools import count
from typing import Any, Final

from kvorum import KV
from kvorum.errors import KvorumError
from kvorumpb.v1.kv_pb2 import SessionRequest
from tools.model.store import PUT
from tools.sim.actors.programs import Program

WITH_WRITERS: Final = 0.1
"""The share of the runs that have these programs."""
TICK_SECONDS: Final = 0.1
TASKS: Final = 3
TIMEOUTS_SECONDS: Final = (0.05, 0.2, 0.5, 5.0, 5.0, 5.0)
CANCELLED: Final = 0.1
READS: Final = 0.2


@dataclass(slots=True)
class Write:
    """`began` and `ended` are moments in the order of all such moments of a program."""

    store: int
    began: int
    ended: int | None = None
    attempts: int = 0
    is_refused: bool = False
    keeps_its_place: bool = False


class Writer(Program):
    pause_chance = 0.005

    def __init__(self, number: int, **surroundings: Any) -> None:
        self._key = f"order:{number}"
        self._writes: dict[int, Write] = {}
        """By their values."""
        self._moments = count(1)
        super().__init__(number, **surroundings)

    @property
    def tick_seconds(self) -> float:
        return TICK_SECONDS

    async def work(self, kv: KV) -> None:
        store = next(self._moments)
        await asyncio.gather(*(self._make_calls(kv, store) for _ in range(TASKS)))

    async def _make_calls(self, kv: KV, store: int) -> None:
        while True:
            await self.rest()
            if self.random.random() >= READS:
                await self._write_once(kv, store)
                continue
            try:
                await kv.get(self._key, consistency=self.random.choice(("linearizable", "stale")))
            except KvorumError as error:
                self.counts[f"reads with {type(error).__name__}"] += 1

    async def _write_once(self, kv: KV, store: int) -> None:
        value, leaders = next(self._moments), self._leaders()
        write = self._writes[value] = Write(store, began=value)
        seconds = self.random.choice(TIMEOUTS_SECONDS)
        try:
            async with asyncio.timeout(seconds / 2 if self.random.random() < CANCELLED else None):
                await kv.put(self._key, value, timeout=seconds)
        except KvorumError as error:
            write.is_refused = not error.maybe_applied
            self.counts["writes refused" if write.is_refused else "writes in doubt"] += 1
        except TimeoutError:
            self.counts["writes cancelled"] += 1
        else:
            write.keeps_its_place = write.attempts == 1 and leaders == self._leaders()
            self.counts["writes answered"] += 1
            self.counts["writes answered after a retry"] += write.attempts > 1
            if value not in self._applied():
                self.oracle.report(f"acknowledged write is lost: {self._key} = {value}")
        write.ended = next(self._moments)

    def on_message(self, message: bytes) -> None:
        for call in SessionRequest.FromString(message).calls:
            if call.HasField("put"):
                self._writes[int(call.put.value)].attempts += 1

    def judge(self) -> None:
        report, earlier = self.oracle.report, dict[int, Write]()
        for value in self._applied():
            write, name = self._writes[value], f"{self._key} = {value}"
            if value in earlier:
                report(f"once: {name} was applied twice")
            if write.is_refused:
                report(f"once: {name} was applied, but its error says that it was not")
            for other, later in earlier.items():
                if later.store != write.store or later.began < write.began:
                    continue
                if write.ended is not None and write.ended < later.began:
                    report(
                        f"fence: {name} had ended before {other} began, and was applied after it"
                    )
                if write.keeps_its_place:
                    report(f"order: {name} was sent once, and {other} has overtaken it")
            earlier[value] = write

    def _applied(self) -> list[int]:
        events = (event for some in self.oracle.model.events.values() for event in some)
        key = self._key.encode()
        return [int(one.cell.value) for one in events if one.key == key and one.kind == PUT]

    def _leaders(self) -> int:
        return len(self.around.groups[self.oracle.group].inspector.one_leader.leaders)
