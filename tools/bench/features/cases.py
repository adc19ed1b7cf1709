"""The cases of the scenario `features`, and their inputs. All stores do the same amount of work.

A store takes part in a group with a function that fills it, and returns its `Calls`. The other
version of kvorum runs these functions too, so they use only what its manual shows.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

type Calls = Mapping[str, Callable[[int], Any]]
"""By the name of the case. The argument is a new number. `before NAME` runs outside the timing."""

LARGE_SHARE: Final = 0.1
"""With large records, a case makes this share of its calls, and has this share of its records."""
PAGE: Final = 100
FEW: Final = 10
THREADS: Final = 16
TTL_SECONDS: Final = 3600


@dataclass(frozen=True, slots=True)
class Case:
    name: str
    calls: int = 0
    """In one round. 0 is one call for all records of the group, which is reported per record."""
    large: bool = True
    """Whether it also runs with large records."""
    basic: bool = True
    """Whether it counts for the mean of the basic cases, with small records."""


@dataclass(frozen=True, slots=True)
class Group:
    """Its cases run in this order, in one process for each store."""

    cases: Sequence[Case]
    records: int = 1000


def _further(calls: Mapping[str, int], *, large: bool = True) -> Group:
    return Group([Case(name, count, large, basic=False) for name, count in calls.items()])


# The groups share a cluster. Those that write the most come last, because the nodes go on working.
GROUPS: Final = {
    "start": Group(
        [
            Case(name, 1, large=False)
            for name in ("import", "open and get", "command get", "command put", "command status")
        ]
    ),
    "flag": Group([Case("evaluate", 5000, large=False)]),
    "web": Group(
        [
            Case("session create", 80),
            Case("session refresh", 300),
            Case("session update", 80),
            Case("rate limit", 100, large=False),
            Case("counter", 100, large=False),
            Case("lock and release", 40, large=False),
        ]
    ),
    "cache": Group(
        [
            Case("hit", 400),
            Case("hit with tags", 300, basic=False),
            Case("hit of 1,000 models", 10, large=False),
            Case("miss", 40),
            Case("get_many of 100", 20),
            Case("set", 80),
        ]
    ),
    "queue": Group(
        [
            Case("put", 80),
            Case("take and finish"),
            Case("put in 16 threads"),
            Case("take and finish in 16 threads"),
        ],
        records=96,
    ),
    "expiring": _further({"put": 80, "get": 300, "get and touch": 80}),
    "paginator": _further({"page of 10": 100, "page of 100": 30, "page with count": 30}),
    "asyncio": _further(
        {
            "get": 300,
            "put": 80,
            "get_by": 200,
            "cache hit": 300,
            "session refresh": 300,
            "rate limit": 80,
            "gather of 16 puts": 20,
        }
    ),
    "django": _further(
        {"get": 200, "set": 60, "get_many of 100": 20, "session load": 200, "session save": 40}
    ),
    "cachelib": _further({"get": 200, "set": 60}),
    "starlette": _further({"rate limit": 60, "session read": 150, "session write": 40}),
    "limits": _further(
        {"fixed window": 60, "moving window": 60, "sliding window": 60}, large=False
    ),
    "openfeature": _further({"evaluate": 2000}, large=False),
    "opentelemetry": _further({"get": 300}),
    "gateway": _further(
        {"get": 100, "put": 50, "transaction": 50, "page of 100": 20, "put and its event": 40}
    ),
    "watch": Group([Case("replay"), Case("put and its event", 60)], records=3000),
    "collection": Group(
        [
            Case("get", 300, basic=False),
            Case("get_by", 200),
            Case("find of 100", 20),
            Case("scan"),
            Case("scan by index"),
            Case("count of 100", 40),
            Case("count"),
            Case("update", 60),
            Case("put", 60),
            Case("put_many of 10", 20, basic=False),
            Case("put_many"),
            Case("reindex"),
        ],
        records=2000,
    ),
    "range": Group(
        [
            Case("scan"),
            Case("scan of keys"),
            Case("batch_get of 10", 80, basic=False),
            Case("batch_get"),
            Case("batch_put of 10", 40, basic=False),
            Case("batch_put"),
        ],
        records=6000,
    ),
    "transfer": Group([Case("import", large=False), Case("export", large=False)], records=20_000),
    "key": Group(
        [
            Case("put", 100, large=False),
            Case("get", 500, large=False),
            Case("put of 1 MB", 5, large=False),
            Case("get of 1 MB", 10, large=False),
            Case("put of 20 MB", 1, large=False),
            Case("get of 20 MB", 1, large=False),
        ]
    ),
}


def scaled(count: int, scale: float, *, large: bool) -> int:
    return max(1, round(count * scale * (LARGE_SHARE if large else 1)))


@dataclass(frozen=True, slots=True)
class Work:
    """What the function of a group gets."""

    store: str
    """`kvorum`, or the name of a peer."""
    target: str
    """The path or the address of the store."""
    name: str
    """For keys and patterns, because other groups use the same store."""
    records: int
    large: bool
    directory: Path
    """For other files."""
    stack: AsyncExitStack
    """Ends after the last case."""

    def record(self, number: int) -> dict[str, Any]:
        """About 80 bytes of JSON, or 7 kB. Each city has 100 records."""
        record = {"email": email(number), "city": city(number), "name": "Ann", "age": number % 90}
        return record | {"orders": _ORDERS} if self.large else record

    def key(self, number: int) -> str:
        return f"{self.name}:{number:07}"

    def items(self, count: int, batch: int | None = None) -> dict[str, dict[str, Any]]:
        """Records by their keys. The keys of a batch are outside the prefix of the group."""
        suffix = "" if batch is None else f"{batch}-"
        return {suffix + self.key(number): self.record(number) for number in range(count)}


_ORDERS: Final = [
    {"id": number, "article": f"article {number}", "price": number / 4, "tags": ["new"]}
    for number in range(100)
]


def email(number: int) -> str:
    return f"user{number}@example.org"


def city(number: int) -> str:
    return f"city {number // PAGE}"
