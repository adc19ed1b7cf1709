"""Types of job queues. Type checkers check this file: see `make check`.

The functions are never called. pytest only checks that they exist.
"""

from typing import Any, assert_type

from pydantic import BaseModel

from kvorum import KV, AtomicResult, SyncKV, Transaction
from kvorum.patterns import DeadJob, Job, Queue, QueueStatistics, sync


class Email(BaseModel):
    """A job of a type that the program has."""

    to: str


async def jobs_have_the_type_of_their_queue(kv: KV) -> None:
    emails = Queue(kv, "emails", type=Email)
    assert_type(emails, Queue[Email])
    assert_type(Queue(kv, "any"), Queue[Any])
    assert_type(await emails.put(Email(to="ann"), delay=5, key="ann"), str)
    await emails.put("ann")  # type: ignore[arg-type]  # it takes models

    async def body(txn: Transaction) -> None:
        emails.put_to(txn, Email(to="ann"))

    await kv.transaction().run(body)
    async for job in emails.consume(lease=5):
        assert_type(job, Job[Email])
        async with job:
            assert_type(job.value, Email)
            assert_type(await job.finish(kv.atomic().put("sent", 1)), AtomicResult)
    async for dead in emails.dead():
        assert_type(dead, DeadJob[Email])
    assert_type(await emails.statistics(), QueueStatistics)


def threads_see_the_same(kv: SyncKV) -> None:
    emails = sync.Queue(kv, "emails", type=Email)
    emails.put_to(kv.atomic(), Email(to="ann"))
    for job in emails.consume():
        assert_type(job, sync.Job[Email])
        with job as entered:
            assert_type(entered.value, Email)
            assert_type(job.finish(kv.atomic().put("sent", 1)), AtomicResult)


def test_the_checked_functions_are_there() -> None:
    assert threads_see_the_same.__name__ in globals()
