"""Empty jobs per second of one worker that finds a full queue, with and without groups.

    plain           jobs without a group
    10 groups       and 100 groups: the jobs are spread evenly
    many groups     `size` groups with one job each
    beside paused   100 groups beside a paused one with `size` jobs

The store is a cluster of three nodes. The worker runs coroutines, `concurrency` at a time.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from itertools import batched
from typing import Annotated, Final

import typer

import kvorum
from kvorum.patterns import Job, Queue
from tools.bench import options, stores
from tools.bench.figures import Results, Row, compare
from tools.bench.stores import PATIENCE_SECONDS

JOBS_AT_ONCE: Final = 200
"""They are put in one transaction."""


async def jobs_per_second(
    address: str, groups: Sequence[str | None], jobs: int, concurrency: int
) -> float:
    """Put a job for each item of `groups`, and run the first `jobs` of them."""
    async with kvorum.open(address, timeout=PATIENCE_SECONDS) as kv:
        queue, stop, starts = Queue(kv, "bench"), asyncio.Event(), list[float]()
        if "paused" in groups:
            await queue.pause("paused")
        for batch in batched(groups, JOBS_AT_ONCE, strict=False):
            atomic = kv.atomic()
            for group in batch:
                queue.put_to(atomic, None, group=group)
            await atomic.commit()

        async def handle(_: Job[None]) -> None:
            starts.append(time.monotonic())
            if len(starts) == jobs:
                stop.set()

        began = time.monotonic()
        await queue.run(handle, concurrency=concurrency, stop=stop)
        return jobs / (starts[jobs - 1] - began)


def scenario(
    rounds: options.Rounds = 3,
    jobs: Annotated[int, typer.Option(min=1, help="The jobs that are measured.")] = 3_000,
    size: Annotated[int, typer.Option(min=1, help="Of the two large queues.")] = 10_000,
    concurrency: Annotated[int, typer.Option(min=1, help="Jobs at a time.")] = 1,
) -> AsyncIterator[Row]:
    def spread(groups: int, count: int = jobs) -> list[str | None]:
        return [f"g{number % groups}" for number in range(count)]

    queues: dict[str, Sequence[str | None]] = {
        "plain": [None] * jobs,
        "10 groups": spread(10),
        "100 groups": spread(100),
        "many groups": spread(size, max(size, jobs)),
        "beside paused": [*["paused"] * size, *spread(100)],
    }

    async def one_round(stack: AsyncExitStack, name: str) -> Results:
        address = await stores.start(stack, "cluster")
        yield (
            "jobs",
            {"per_second": await jobs_per_second(address, queues[name], jobs, concurrency)},
        )

    return compare(one_round, queues, rounds, ["plain"])
