"""The decisions of a seed before a run begins: the cluster, the network, the clients, the faults.

Each fault has a number, and depends only on the seed and this number. If a fault is omitted, the
others therefore remain the same. shrink.py uses this to simplify a failing run.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Final

WEIGHTS: Final[dict[str, int]] = {
    "crash": 12,
    "crash leader": 6,
    "power loss": 2,
    "stop": 5,
    "pause": 6,
    "pause leader": 5,
    "isolate": 5,
    "isolate leader": 6,
    "overthrow": 5,
    "split": 6,
    "one way": 7,
    "ring": 3,
    "slow disk": 5,
    "hanging disk": 8,
    "sync error": 4,
    "write error": 4,
    "clock rate": 4,
    "clock jump": 3,
    "wall clock": 3,
    "loss": 5,
    "duplication": 5,
    "delay": 5,
    "transfer": 6,
    "lose disks": 3,
    "change members": 40,
}
"""The relative frequency of each kind of fault. Half of the slow disks are stalling disks."""

OUTLASTED: Final = frozenset({"overthrow", "isolate leader", "pause leader", "hanging disk"})
"""These faults last until there is another leader. Otherwise they would have no effect."""

WITH_NAMESPACES: Final = 15
"""One of this many seeds has namespaces."""

KINDS: Final = (*WEIGHTS, "stalling disk")


@dataclass(frozen=True, slots=True)
class Fault:
    number: int
    kind: str
    begins: float
    """All times are in ticks, because the duration of an election depends on them."""
    lasts: float
    seed: str
    """The seed for the details of the fault, such as the affected node."""


@dataclass(frozen=True, slots=True)
class Plan:
    seed: int
    events: int
    kinds: frozenset[str] = frozenset(KINDS)
    """Only faults of these kinds are injected."""
    without: frozenset[int] = field(default_factory=frozenset[int])
    """Faults with these numbers are omitted."""

    @property
    def has_namespaces(self) -> bool:
        return self.seed % WITH_NAMESPACES == WITH_NAMESPACES - 1

    @property
    def events_with_faults(self) -> int:
        """Several groups need more events for the same time."""
        return self.events * (3 if self.has_namespaces else 1)

    def random(self, what: str) -> Random:
        """A separate random generator for one part of the run."""
        return Random(f"{self.seed} {what}")

    def faults(self) -> Iterator[Fault]:
        """All faults of the run in order. The sequence is infinite, unless `kinds` is empty."""
        if not self.kinds:
            return
        random = self.random("faults")
        mean_gap = random.choice((6, 12, 25, 50))
        weights = [weight * random.choice((0, 1, 1, 1, 4)) or 0.01 for weight in WEIGHTS.values()]
        now, number = 0.0, 0
        while True:
            now += random.expovariate(1.0) * mean_gap
            [kind] = random.choices(tuple(WEIGHTS), weights)
            lasts = random.choice((4, 15, 40, 80)) * random.random()
            if kind == "slow disk" and number % 2:
                kind, lasts = "stalling disk", 100 + 5 * lasts  # long enough for several stalls
            if kind in OUTLASTED:
                lasts += 15
            if self.has_namespaces:  # long enough that replicas are rebuilt
                lasts *= random.choice((1, 1, 3))
            if kind in self.kinds and number not in self.without:
                yield Fault(number, kind, now, lasts, f"{self.seed} fault {number}")
            number += 1
