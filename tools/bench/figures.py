"""The measurement of calls, and the comparison of stores in rounds."""

import asyncio
import math
import sys
import time
from collections import defaultdict
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import AsyncExitStack
from dataclasses import dataclass
from itertools import count, product
from statistics import median

import grpc

from kvorum.errors import KvorumError

type Row = Mapping[str, str | int | float]
"""One result. The keys name the unit, for example `p50_ms`."""
type Values = Mapping[str, float]
type Results = AsyncIterator[tuple[str, Values]]
"""The name and the values of each case in one round of one store."""
type Round = Callable[[AsyncExitStack, str], Results]
"""Starts the store with this name, and measures it. The store ends with the stack."""

ERROR_PAUSE_SECONDS = 0.01
"""After a failed call, so that quick refusals do not keep the client busy."""


@dataclass(frozen=True, slots=True)
class Figure:
    """The measurement of many equal calls."""

    took: Sequence[float]
    """Seconds that each successful call took, without those that ended during the warm-up."""
    seconds: float
    """The duration of the measurement, without the warm-up."""
    calls: int
    """All calls, including failed ones and those of the warm-up."""
    errors: int
    cpu_seconds: float
    """CPU time that all calls took."""

    @property
    def per_second(self) -> float:
        return len(self.took) / self.seconds

    @property
    def p50_ms(self) -> float:
        return percentile(self.took, 50) * 1000

    @property
    def p99_ms(self) -> float:
        return percentile(self.took, 99) * 1000

    def row(self) -> Values:
        return {
            "per_second": self.per_second,
            "p50_ms": self.p50_ms,
            "p99_ms": self.p99_ms,
            "errors": self.errors,
        }


def percentile(values: Collection[float], percent: int) -> float:
    return sorted(values)[len(values) * percent // 100]


async def measure(
    call: Callable[[int], Awaitable[object]], in_flight: int, seconds: float
) -> Figure:
    """Keep `in_flight` calls in flight for `seconds`, of which the first fifth is the warm-up.

    The argument of `call` is the number of the call. If no call succeeds, the last error is raised.
    """
    numbers = count()
    clock = time.perf_counter
    cpu_before = time.process_time()
    begin = clock() + seconds / 5
    end = clock() + seconds
    took: list[float] = []
    errors: list[Exception] = []

    async def caller() -> None:
        ended = -math.inf  # At least one call is made, even if the process has stalled until `end`.
        while ended < end:
            started = clock()
            try:
                await call(next(numbers))
            except (KvorumError, grpc.RpcError) as error:
                errors.append(error)
                await asyncio.sleep(ERROR_PAUSE_SECONDS)
                ended = clock()
            else:
                ended = clock()
                if ended >= begin:
                    took.append(ended - started)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(in_flight):
            tasks.create_task(caller())
    if not took:
        raise errors[-1]
    cpu_seconds = time.process_time() - cpu_before
    return Figure(took, clock() - begin, next(numbers), len(errors), cpu_seconds)


def printed(value: float) -> float:
    """Round to the three digits that a table shows. Ratios are calculated from such values."""
    return float(f"{value:.3g}")


async def medians(one: Round, names: Iterable[str], rounds: int) -> dict[str, dict[str, Values]]:
    """Return the medians of the rounds by case and store. Errors are added up.

    The stores take turns, because the speed of a shared machine changes over time.
    """

    def join(parts: Sequence[Values]) -> Values:
        series = ((key, [part[key] for part in parts]) for key in parts[0])
        return {key: sum(of) if key == "errors" else printed(median(of)) for key, of in series}

    cases = defaultdict[str, dict[str, list[Values]]](lambda: defaultdict(list))
    for number, name in product(range(1, rounds + 1), names):
        async with AsyncExitStack() as stack:
            async for case, values in one(stack, name):
                print(f"round {number}, {name}, {case}: {join([values])}", file=sys.stderr)
                cases[case][name].append(values)
    return {case: {name: join(of[name]) for name in of} for case, of in cases.items()}


async def compare(
    one: Round, names: Iterable[str], rounds: int, peers: Collection[str]
) -> AsyncIterator[Row]:
    """Yield the medians. The column `to_PEER` is the rate divided by the rate of that peer."""
    for case, measured in (await medians(one, names, rounds)).items():
        for name, values in measured.items():
            ratios = {
                f"to_{peer}": values["per_second"] / measured[peer]["per_second"]
                for peer in peers
                if peer in measured and name not in peers
            }
            yield {"case": case, "store": name, **values, **ratios}
