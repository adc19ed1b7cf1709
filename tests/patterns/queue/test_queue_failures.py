"""What a failed attempt leaves in the store, and how a job decides about its next attempt."""

from datetime import UTC, datetime
from typing import Any

import pytest

from kvorum import KV
from kvorum.patterns import Outcome, Queue, RetryLater
from tests.patterns.queue.child_handlers import ERRORS, raise_error, raise_error_async
from tests.support.client.jobs import take

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("handler", "processes"),
    [
        (raise_error_async, False),
        (raise_error, False),
        pytest.param(raise_error, True, marks=pytest.mark.slow),
    ],
)
async def test_an_exception_decides_about_the_next_attempt(
    memory: KV, handler: Any, processes: bool
) -> None:
    queue, outcomes = Queue(memory, "jobs"), list[Outcome[str]]()
    ids = [await queue.put(value) for value in ERRORS]
    await queue.run(handler, processes=processes, until_empty=True, on_outcome=outcomes.append)
    assert {one.value: (one.state, one.error) for one in outcomes} == {
        "final": ("dead", "FinalError: no such user"),
        "later": ("failed", "RetryLater: after 5000 s"),
        "postponed": ("released", "Postpone: too early"),
    }
    jobs: list[Any] = [await queue.get(job) for job in ids]
    assert [(job.attempts, len(job.errors)) for job in jobs] == [(1, 1), (1, 1), (0, 0)]
    assert ", in raise_error\n" in jobs[0].traceback
    for job in jobs[1:]:
        assert 4000 < (job.due_at - datetime.now(UTC)).total_seconds() < 5001


async def test_limits_can_depend_on_the_value(memory: KV) -> None:
    queue = Queue(memory, "jobs")
    values = [{"attempts": 1, "limit": None}, {"attempts": 2, "limit": 0.001}, {}]
    ids = [await queue.put(value) for value in values]

    async def handle(job: Any) -> None:
        if job.value["limit"]:
            await take(Queue(memory, "empty"))
        raise ValueError("no")

    await queue.run(
        handle,
        until_empty=True,
        time_limit=lambda value: value["limit"],
        max_attempts=lambda value: value["attempts"],
        backoff=lambda value: 5000 * value["attempts"],
    )
    jobs: list[Any] = [await queue.get(job) for job in ids]
    assert [(job.state, *job.errors) for job in jobs] == [
        ("dead", "ValueError: no"),
        ("delayed", "the job has exceeded its time limit of 0.001 s"),
        ("delayed", "KeyError: 'attempts'"),
    ]
    assert (jobs[1].due_at - datetime.now(UTC)).total_seconds() > 3000


async def test_a_long_traceback_keeps_its_innermost_frame(memory: KV, caplog) -> None:
    caplog.set_level("CRITICAL", "kvorum")  # pytest-xdist cannot send a log with a lone surrogate.
    queue = Queue(memory, "jobs")
    first = await queue.put(1)

    def down(depth: int) -> None:
        further(depth - 1)

    def further(depth: int) -> None:
        (down if depth else innermost)(depth)

    def innermost(_: int) -> None:
        raise ValueError("\udcff" + "ä\n" * 10_000)

    for _ in range(5):
        async with await take(queue, max_attempts=5, backoff=0.001):
            down(100)
    (dead,) = [job async for job in queue.dead()]
    assert dead.errors[-1].startswith("ValueError: \\udcffä")
    assert dead.traceback is not None
    assert dead.traceback.startswith("Traceback (most recent call last):\n  ...\n  File ")
    assert ", in innermost\n" in dead.traceback

    await queue.retry(first)
    async with await take(queue):
        raise RetryLater(1000)
    job = await queue.get(first)
    assert job is not None
    assert job.traceback is None  # It would belong to an earlier error.
