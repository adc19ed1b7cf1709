"""A block or an iterator gives back what it has acquired, wherever its task is cancelled.

Each program runs on a real node, and is cancelled at its first moment, then at its second one, and
so on. All TTLs are longer than the test, so an expiry cannot hide a missing release.
"""

import asyncio
import gc
import itertools
import threading
from contextlib import suppress

import anyio
import pytest

import kvorum
from kvorum import LockTimeout, Transaction, toolkit
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import (
    Cache,
    Collection,
    Election,
    Expiring,
    FeatureFlags,
    Lock,
    NearCache,
    Queue,
    Semaphore,
    batch_put,
    chunked,
)
from tests.support.client.jobs import take
from tests.support.client.outages import connect
from tests.support.client.suspensions import cancel_at
from tests.support.cluster import clusters
from tests.support.eventually import DEADLINE_SECONDS

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

TTL = 1000
BRIEFLY = 0.03
"""How long a program waits for something that does not come."""

PROGRAMS = []
KEPT = []
"""Objects whose finalizers would hide a missing `close`."""


def program(function):
    PROGRAMS.append(function)
    return function


def kept(block):
    KEPT.append(block)
    return block


async def follow(items, work):
    """Do the work for each item, and stop after a moment."""
    with suppress(TimeoutError):
        async with asyncio.timeout(BRIEFLY):
            async for _ in items:
                await work()


@program
async def watch(kv):
    async with kept(kv.watch("chat:")) as changes:
        await kv.put("chat:1", "hello")
        await changes.request_progress()
        await anext(changes)


@program
async def watch_without_a_block(kv):
    async for _ in kv.watch("chat:", since=await kv.put("chat:1", "hello") - 1):
        await kv.revision()
        break


@program
async def namespace(kv):
    async with kept(kv.namespace("default")) as store:
        await kept(store.watch("a")).begin()
        await kept(store.watch("b")).begin()


@program
async def lease(kv):
    async with kv.lease(ttl=TTL) as held:
        await kv.put("online:ann", True, lease=held)


@program
async def reads(kv):
    async for _ in kv.scan("page:", page_size=1):
        await asyncio.sleep(0)
    async for _ in kv.history("page:1"):
        pass
    async for _ in chunked.read(kv, "file"):
        pass
    async for _ in Collection(kv, "books").scan():
        pass


@program
async def transaction(kv):

    async def body(txn: Transaction) -> None:
        txn.put("copy", await txn.get("page:1") is None)

    await kv.transaction().run(body)


@program
async def bulk_write(kv):
    await batch_put(kv, ((f"row:{number}", number) for number in range(3)))


@program
async def lock(kv):
    async with Lock(kv, "a", ttl=TTL):
        with suppress(LockTimeout):
            async with Lock(kv, "a", ttl=TTL, wait=BRIEFLY):
                pass


@program
async def semaphore(kv):
    async with Semaphore(kv, "a", permits=2, ttl=TTL):
        await kv.revision()


@program
async def election(kv):
    async for term in Election(kv, "a", ttl=TTL):
        await kv.revision()
        async with term:
            await kv.revision()
        break


@program
async def observer(kv):
    await follow(Election(kv, "a").observe(), kv.revision)


@program
async def expiries(kv):
    await follow(Expiring(kv, "codes", ttl=TTL).expired(), kv.revision)


@program
async def expiries_in_partitions(kv):
    await follow(Expiring(kv.namespace("parts"), "codes", ttl=TTL).expired(), kv.revision)


@program
async def jobs(kv):
    queue = kept(Queue(kv, "a"))
    for value in ("succeeds", "fails", "has results"):
        await queue.put(value)
    left = 3
    async for job in queue.consume(lease=TTL, max_attempts=1):
        async with job:
            await asyncio.sleep(0)
            if job.value == "fails":
                raise ValueError
            if job.value == "has results":
                await job.finish(kv.atomic().put("result", 1))
        if not (left := left - 1):
            break


@program
async def idle_consumer(kv):
    await follow(kept(Queue(kv, "empty")).consume(lease=TTL), kv.revision)


@program
async def worker(kv):
    queue, stop = kept(Queue(kv, "a")), asyncio.Event()

    async def handle(job):
        await kv.revision()
        stop.set()

    await queue.put(1)
    await queue.run(handle, concurrency=2, lease=TTL, stop=stop)


@program
async def cache(kv):
    async def compute():
        with suppress(TimeoutError):  # Another process waits for this computation.
            async with asyncio.timeout(BRIEFLY):
                await Cache(kv, "a", ttl=TTL, lease=TTL).get_or_compute("page", kv.revision)

    async with kept(Cache(kv, "a", ttl=TTL, lease=TTL)) as pages:
        await pages.get_or_compute("page", compute)


@program
async def near_cache(kv):
    async with kept(NearCache(kv.namespace("parts"), "page:", TTL)) as near:
        await near.get("page:1")


@program
async def flags(kv):
    async with kept(FeatureFlags(kv)) as opened:
        await opened.set("dark", percentage=10)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    async def start():
        await cluster.up(nodes=1, base_port=0)
        async with kvorum.open(cluster.target, timeout=DEADLINE_SECONDS) as kv:
            await kv.namespaces.create("parts", partitions=2)
            await kv.atomic().put("page:1", 1).put("page:2", 2).commit()
            await chunked.put(kv, "file", b"ab", chunk_bytes=1)
            await Collection(kv, "books").put("1", {})

    cluster = LocalCluster(tmp_path_factory.mktemp("cancellation") / "cluster")
    try:
        asyncio.run(start())
        yield cluster
    finally:
        clusters.end(cluster)


class Inspector:
    """Finds what a program has left on the node and in this process."""

    def __init__(self, node, kv, admin):
        self.loops = {asyncio.get_running_loop()}
        self._address = node.nodes[0].address
        self._kv = kv
        self._admin = admin
        self._before = None

    async def check(self, what):
        """Wait until nothing is left. The first call accepts the tasks of the connections."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        # A release in the background may not have reached the node yet, and neither may the call
        # that it undoes. So the node is asked after the tasks have ended.
        while left := self._in_process() or await self._on_node():
            assert loop.time() < began + DEADLINE_SECONDS, f"{what} has left {left}"
            await asyncio.sleep(0.002)
            if loop.time() > began + 1:
                await asyncio.sleep(0.5)
                gc.collect()
        KEPT.clear()
        for prefix in ("queue:", "cache:"):
            await self._kv.delete_range(prefix)
        self._before = self._before or self._running()

    def _running(self):
        tasks = {task for loop in self.loops for task in asyncio.all_tasks(loop)}
        return tasks | {one for one in threading.enumerate() if one.name.startswith("kvorum")}

    def _in_process(self):
        return self._before and self._running() - self._before

    async def _on_node(self):
        reading = self._kv.atomic()
        for prefix in ("lock:", "semaphore:", "election:", "queue:", "cache:"):
            reading.list(prefix, keys_only=True)
        keys = [entry.key for page in (await reading.commit()).results for entry in page]
        is_held = ("lock:", "semaphore:", "election:", ":running:", ":a:l:")
        left = [key for key in keys if any(part in key for part in is_held)]
        watches = (await self._admin.status(self._address)).watches
        return left + await self._kv.leases.list() + ["a watch"] * watches


@pytest.fixture
async def inspector(node):
    async with (
        kvorum.open(node.target, timeout=DEADLINE_SECONDS) as kv,
        ClusterAdmin([node.nodes[0].address]) as admin,
    ):
        for prefix in ("lock:", "semaphore:", "election:", "queue:", "cache:"):
            await kv.delete_range(prefix)  # One failed test must not fail the others.
        for one in await kv.leases.list():
            await kv.leases.revoke(one.id)
        yield Inspector(node, kv, admin)


async def cancel_everywhere(inspector, means, start):
    await start()
    await inspector.check("the complete program")
    for moment in itertools.count(1):
        was_cancelled = await cancel_at(moment, means, start())
        await inspector.check(f"a cancellation at moment {moment}")
        if not was_cancelled:
            break
    assert moment > 1


by_all_means = pytest.mark.parametrize("means", ["task", "scope"])


@pytest.mark.parametrize(
    ("opened_by", "means"), [("await", "task"), ("await", "scope"), ("first-call", "scope")]
)
@pytest.mark.parametrize("run", PROGRAMS)
async def test_nothing_is_left(node, inspector, run, opened_by, means):
    """A store that its first call has opened runs in the event loop of another thread."""

    async def note_loop():
        inspector.loops.add(asyncio.get_running_loop())

    kv = kvorum.open(node.target, timeout=DEADLINE_SECONDS)
    try:
        await (kv if opened_by == "await" else kv.revision())
        toolkit.start_in_background(kv, note_loop)
        for store in (kv, *await kv.namespace("parts").partitions()):
            await store.put("connected", True)  # The tasks of the connections stay.
        await cancel_everywhere(inspector, means, lambda: run(kv))
    finally:
        await kv.close()


@by_all_means
@pytest.mark.parametrize("run", [watch, lease, semaphore, worker])
async def test_nothing_is_left_if_the_store_is_closed_at_once(node, inspector, run, means):
    async def with_its_own_store():
        async with kept(kvorum.open(node.target, timeout=DEADLINE_SECONDS)) as kv:
            await run(kv)

    await cancel_everywhere(inspector, means, with_its_own_store)


@by_all_means
@pytest.mark.parametrize("opened_by", ["await", "first-call"])
async def test_a_directory_is_free_again(inspector, tmp_path, opened_by, means):
    async def use_directory():
        kv = kept(kvorum.open(tmp_path / "data", exclusive=True))
        if opened_by == "await":
            async with kv:
                await kv.revision()
            return
        try:
            await kv.revision()
        finally:
            await kv.close()

    await cancel_everywhere(inspector, means, use_directory)


async def test_a_job_that_is_done_is_finished_although_its_commit_has_to_wait(memory):
    store, connection = connect(memory)
    await Queue(memory, "a").put(1)
    with anyio.CancelScope() as scope:
        async with await take(Queue(store, "a"), lease=TTL):
            connection.delay_seconds = BRIEFLY
            scope.cancel()
    async with asyncio.timeout(DEADLINE_SECONDS):
        while await memory.list("queue:a:"):  # noqa: ASYNC110 - the condition has no event
            await asyncio.sleep(BRIEFLY)


async def test_a_namespace_waits_only_for_its_own_releases(memory, monkeypatch):
    monkeypatch.setattr("kvorum._base.threads.clean_up._WAIT_SECONDS", TTL)
    one, other, answered = memory.namespace("default"), memory.namespace("default"), asyncio.Event()
    own = asyncio.create_task(toolkit.clean_up(one, asyncio.sleep(BRIEFLY)))
    foreign = asyncio.create_task(toolkit.clean_up(other, answered.wait()))
    await asyncio.sleep(0)
    try:
        await asyncio.wait_for(one.close(), DEADLINE_SECONDS)
        assert own.done()
    finally:
        answered.set()
        await foreign


async def test_a_store_can_be_opened_again_after_a_cancelled_block():
    kv = kvorum.open("memory:")
    with anyio.CancelScope() as scope:
        async with kv:
            await kv.put("a", 1)
            scope.cancel()
            await toolkit.clean_up(kv, asyncio.sleep(BRIEFLY))
    async with kv:
        assert await kv.get("a") is None
        await asyncio.sleep(2 * BRIEFLY)
        await kv.put("a", 2)
