"""Workers of the previous release and of this one run the jobs of one queue at the same time."""

import asyncio
import random
from contextlib import ExitStack
from pathlib import Path

import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import Queue
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.releases import PREVIOUS
from tests.support.workers import CURRENT, worker

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

GROUPS, JOBS = ("a", "b", "c", None), 120

WORKER = """
import asyncio, kvorum, logging, random
from kvorum.patterns import Queue
logging.disable(logging.ERROR)  # Jobs fail on purpose.
kv, begun = await kvorum.open(target, timeout=60), []

async def handle(job):
    begun.append(job.id)
    if random.Random(f"{job.value} {job.attempt}").random() < 0.1:
        raise ValueError("by chance")
    effect = kv.atomic().append(f"effect:{job.group}:", job.value)
    await (job.finish(effect) if job.value % 4 == 0 else effect.commit())

work = Queue(kv, "q").run(handle, concurrency=2, backoff=0.01, stop=asyncio.Event())
working = asyncio.create_task(work)
"""


async def test_no_job_is_lost_and_groups_keep_their_order(
    empty_cluster: LocalCluster, tmp_path: Path
) -> None:
    await empty_cluster.up(nodes=1, base_port=0)
    chance, target = random.Random(1), empty_cluster.target
    groups = [chance.choice(GROUPS) for _ in range(JOBS)]
    async with kvorum.open(target, timeout=60) as kv:
        queue = Queue(kv, "q")
        with ExitStack() as stack:
            versions = PREVIOUS, CURRENT, CURRENT
            workers = [stack.enter_context(worker(one, tmp_path, target)) for one in versions]
            for number in range(JOBS // 2):  # The workers find these jobs, and wait for the rest.
                await queue.put(number, group=groups[number])
            await asyncio.gather(*(one.run_async(WORKER) for one in workers))
            for number in range(JOBS // 2, JOBS):
                await queue.put(number, group=groups[number])
            async with asyncio.timeout(3 * DEADLINE_SECONDS):
                while any(":idle:" not in one.key for one in await kv.list("queue:")):  # noqa: ASYNC110 - it has no event
                    await asyncio.sleep(0.05)
            old, *new = [one.value("len(begun)") for one in workers]
        assert (old > 0, sum(new) > 0) == (True, True)
        for group in GROUPS:
            done = [effect.value for effect in await kv.list(f"effect:{group}:0")]
            expected = [number for number, its in enumerate(groups) if its == group]
            assert (done if group else sorted(done)) == expected
