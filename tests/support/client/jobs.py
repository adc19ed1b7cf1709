"""Takes and finishes jobs of a queue."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Any

from kvorum.patterns import Job, Queue
from tests.support.eventually import DEADLINE_SECONDS, cancel


async def take(queue: Queue[Any], **options: Any) -> Job[Any]:
    """Take the next job. The test has to enter its block before the lease expires."""
    async with asyncio.timeout(DEADLINE_SECONDS), aclosing(queue.consume(**options)) as jobs:  # type: ignore[type-var]  # it is a generator
        return await anext(jobs)


async def finish(queue: Queue[Any], count: int, **options: Any) -> list[Any]:
    """Finish this number of jobs, and return their values."""
    values = []
    for _ in range(count):
        async with await take(queue, **options) as job:
            values.append(job.value)
    return values


async def fail(queue: Queue[Any], count: int, *, max_attempts: int = 1) -> None:
    """Let this number of jobs fail. By default they are dead afterwards."""
    for _ in range(count):
        async with await take(queue, max_attempts=max_attempts) as job:
            value = job.value  # The text of a large value would take long to create.
            raise ValueError(str(value[:20] if isinstance(value, bytes) else value)[:20])


@asynccontextmanager
async def worker(queue: Queue[Any], done: list[Any], **options: Any) -> AsyncIterator[None]:
    """Run a worker in the background. It adds the values of finished jobs to `done`."""

    async def work() -> None:
        async for job in queue.consume(**options):
            async with job:
                done.append(job.value)

    working = asyncio.create_task(work())
    try:
        yield
    finally:
        await cancel(working)
