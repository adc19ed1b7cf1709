"""Cancelling a job by its key."""

from uuid import uuid4

import pytest

from kvorum import KV, Conflict, InvalidArgument
from kvorum.patterns import Queue
from tests.support.client.jobs import fail, finish, take


@pytest.mark.parametrize("key", ["trial-ends/7", 7, uuid4()], ids=["text", "int", "UUID"])
@pytest.mark.parametrize("delay", [None, 3600])
async def test_a_waiting_job_is_cancelled_by_its_key(memory: KV, key: str, delay: int) -> None:
    queue, other = Queue(memory, "mails"), Queue(memory, "others")
    job = await queue.put("a", key=key, delay=delay)
    assert not await other.cancel(key=key)
    with pytest.raises(Conflict):
        await queue.cancel(key=key, revision=await memory.revision() + 1)
    assert [await queue.cancel(key=key), await queue.cancel(key=key)] == [True, False]
    assert await queue.put("b", key=key) != job
    assert await finish(queue, 1) == ["b"]


async def test_other_jobs_with_a_key_are_not_cancelled(memory: KV) -> None:
    queue = Queue(memory, "mails")
    await queue.put("a", key="dead")
    await fail(queue, 1)
    assert not await queue.cancel(key="dead")
    await queue.put("b", key="running")
    async with await take(queue):
        assert not await queue.cancel(key="running")
    job = await queue.schedule("daily", "c", every=86_400)
    with pytest.raises(InvalidArgument, match=f"{job} has a schedule: use unschedule"):
        await queue.cancel(key="daily")
    for wrong in queue.cancel(), queue.cancel(job, key="daily"):
        with pytest.raises(InvalidArgument, match="either the ID of a job, or key="):
            await wrong


async def test_a_key_is_not_taken_for_the_id_of_a_missing_job(memory: KV) -> None:
    queue = Queue(memory, "mails")
    job = await queue.put("a")
    assert [await queue.cancel(job), await queue.cancel(job)] == [True, False]
    job = await queue.put("b", key="trial-ends/7")
    for text in "trial-ends/7", "trial-ends/8":
        with pytest.raises(InvalidArgument, match="pass key="):
            await queue.cancel(text)
    for method in queue.get, queue.delete, queue.retry:
        with pytest.raises(InvalidArgument, match=f"the key of the job {job}"):
            await method("trial-ends/7")
        for text in "from a URL", "", "a" * 5000:
            assert not await method(text)
    assert await finish(queue, 1) == ["b"]
