"""An int or a UUID names the same lock, election, queue or job as its text."""

import asyncio
from contextlib import aclosing
from uuid import UUID

import pytest

import kvorum
from kvorum import InvalidArgument
from kvorum._programs.admin.access import AccessAdmin
from kvorum.patterns import Election, Lock, Queue, Semaphore, read_line, sync
from kvorum.patterns.permissions import prefixes
from tests.support.node.secured import secured_node


async def use_both_forms(kv, one_partition, given):
    text = str(given)
    async with Lock(kv, given), Semaphore(kv, given, permits=1):
        assert await Lock(kv, text, wait=0).acquire() is None
        assert await Semaphore(kv, text, permits=1, wait=0).acquire() is None
        line = await read_line(kv, "lock", given)
        assert (line.name, len(line.holders)) == (text, 1)

    terms = aiter(Election(one_partition, given, candidate=given))
    async with aclosing(terms), await anext(terms):
        assert await Election(one_partition, text).leader() == text

    queue = Queue(one_partition, given)
    puts = (Queue(one_partition, form).put(1, key=form) for form in [given, text] * 3)
    [job_id] = set(await asyncio.gather(*puts))
    assert await queue.cancel(job_id)
    assert await queue.schedule(given, 1, every=60) == await queue.schedule(text, 1, every=60)
    assert await queue.unschedule(given)


@pytest.mark.parametrize("given", [0, UUID(int=42)])
async def test_an_id_means_its_text_in_a_partitioned_namespace(memory, given):
    await memory.namespaces.create("shop", partitions=3)
    await use_both_forms(memory.namespace("shop"), memory.namespace("shop/1"), given)


@pytest.mark.slow
async def test_the_role_for_the_text_admits_the_id(tmp_path):
    async with (
        secured_node(tmp_path) as node,
        AccessAdmin([node.address], security=node.security("administrator")) as admin,
        kvorum.open(node.address, tls=node.certificates.tls(), token=node.tokens["writer"]) as kv,
    ):
        kinds = "lock", "semaphore", "election", "queue"
        allowed = [prefix for kind in kinds for prefix in prefixes(f"{kind}:42")]
        await admin.put_role("writer", write=allowed)
        await use_both_forms(kv, kv, 42)


def test_threads_can_pass_an_id_but_no_bool(sync_kv):
    queue = sync.Queue(sync_kv, 42)
    with sync.Lock(sync_kv, 42):
        assert queue.put(1, key=7) == queue.put(1, key="7")
    for pattern in (sync.Lock, sync.Election, sync.Queue):
        with pytest.raises(InvalidArgument, match="not bool"):
            pattern(sync_kv, name=True)
    with pytest.raises(InvalidArgument, match="not bool"):
        queue.put(1, key=True)
