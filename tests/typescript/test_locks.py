"""Callers in TypeScript and in Python share locks."""

import asyncio
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import Lock
from tests.support.cluster import lasting_nodes as shared
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import SecuredNode
from tests.support.typescript import Thrown, both, connected

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

lasting_nodes = shared.lasting_nodes
three_nodes = shared.three_nodes


async def until_waiting(lock: Lock, count: int) -> None:
    async with asyncio.timeout(DEADLINE_SECONDS):
        while len((await lock.line()).waiting) != count:  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("partitions", [1, 4])
async def test_callers_are_served_in_order(
    example: Path, node: SecuredNode, partitions: int
) -> None:
    async with both(example, node, partitions=partitions) as (kv, ts):
        lock = Lock(kv, "{a}:7")

        async def ours() -> int:
            async with Lock(kv, "{a}:7") as held:
                return held.fencing_token

        async def theirs() -> int:
            return int(await ts("new Lock(kv, '{a}:7').run(({fencingToken}) => fencingToken)"))

        async with lock as first:
            callers = []
            for caller in (theirs, ours, theirs, theirs, ours):
                callers.append(asyncio.create_task(caller()))
                await until_waiting(lock, len(callers))
            assert await ts("new Lock(kv, '{a}:7', {waitMs: 0}).tryAcquire()") is None
            with pytest.raises(Thrown, match="LOCK_TIMEOUT"):
                await ts("new Lock(kv, '{a}:7', {waitMs: 50}).run(() => 1)")
            with pytest.raises(Thrown, match=r"LOCK_TIMEOUT.*tryAcquire"):
                await ts("new Lock(kv, '{a}:7', {waitMs: 0}).acquire()")
            with pytest.raises(Thrown, match="AbortError"):
                await ts("new Lock(kv, '{a}:7').acquire({signal: AbortSignal.timeout(50)})")
            await until_waiting(lock, len(callers))
        tokens = [first.fencing_token, *await asyncio.gather(*callers)]
        assert tokens == sorted(set(tokens))
        with pytest.raises(Thrown, match="the work has failed"):
            await ts("new Lock(kv, '{a}:7').run(() => { throw Error('the work has failed'); })")
        assert not await kv.list("lock:")


async def test_a_name_without_a_hash_tag_is_the_same_lock(example: Path, node: SecuredNode) -> None:
    async with both(example, node, partitions=4) as (kv, ts):
        for name in ("invoice:7", "é%", "a{", "b"):
            async with Lock(kv, name) as held:
                before = held.fencing_token
                assert await ts("new Lock(kv, name, {waitMs: 0}).tryAcquire()", name=name) is None
                assert await kv.partition(name).revision() == before, "a refusal writes nothing"
                taking = "(globalThis.held = await new Lock(kv, name).acquire()).fencingToken"
                waiter = asyncio.create_task(ts(taking, name=name))
                await until_waiting(Lock(kv, name), 1)
            assert int(await waiter) > before
            assert await Lock(kv, name, wait=0).acquire() is None
            await ts("held.check(kv.atomic()).put(name, 1).commit()", name=name)
            await ts("(async () => { await using same = held; })()")
        assert not await kv.list("lock:")


SILENT_WATCH = """(async () => {
    const deaf = Object.create(kv);
    deaf.watch = async function* ({signal}) {
        await new Promise((resolve) => signal.addEventListener('abort', resolve));
    };
    const first = await new Lock(kv, 'a', {ttlMs: 3_600_000}).acquire();
    const waiter = new Lock(deaf, 'a', {waitMs: waitMs || undefined}).run(() => 'served');
    while ((await kv.list({prefix: 'lock:'})).entries.length < 2);
    if (waitMs) deaf.ttl = () => new Promise(() => {});
    await first.release();
    return waiter;
})()"""
SLOW_STORE = """(async () => {
    const [first, slow] = [await new Lock(kv, 'a').acquire(), Object.create(kv)];
    slow.txn = async (message, options) => {
        if (options?.timeoutMs < 1100) throw Error('the store is slower');
        await new Promise((resolve) => setTimeout(resolve, 100));
        const result = await kv.txn(message, {...options, timeoutMs: undefined});
        if (message.operations[1]?.list) await first.release();
        return result;
    };
    return new Lock(slow, 'a', {waitMs: 1}).run(() => 'served');
})()"""
CROWDED = """new Lock(kv, 'a', {ttlMs: 3000}).run(async () => {
    const {promise, resolve} = Promise.withResolvers(), {calls} = kv.space.connection;
    const slow = Array.from({length: 100}, () => calls.run(() => promise));
    setTimeout(resolve, 3500);
    await Promise.all(slow);
    return 'kept';
})"""
CLOSING = """(async () => {
    const {promise, resolve} = Promise.withResolvers();
    await using _ = kv;
    new Lock(kv, 'a', {ttlMs: 3_600_000}).run(async ({signal}) => {
        resolve();
        await new Promise((stop) => signal.addEventListener('abort', () => setTimeout(stop, 20)));
    }).catch(() => {});
    await promise;
})()"""


async def test_a_lock_depends_neither_on_its_watch_nor_on_other_calls(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (kv, ts), asyncio.timeout(DEADLINE_SECONDS):
        assert await ts(SILENT_WATCH, waitMs=0) == "served"
        assert await ts(SILENT_WATCH, waitMs=700) == "served", "the store decides at the end"
        assert await ts(SLOW_STORE) == "served", "the decision can need more than a second"
        assert await ts(CROWDED) == "kept"
        await ts(CLOSING)
        assert not await kv.list("lock:")


async def test_a_holder_renews_its_lock_and_learns_of_its_loss(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (kv, ts):
        running = asyncio.create_task(
            ts("""new Lock(kv, 'a', {ttlMs: 3000}).run(({signal}) =>
                new Promise((resolve) => signal.addEventListener('abort', resolve)))""")
        )
        expiries = set()
        while len(expiries) < 3:
            assert not running.done()
            expiries |= {one.expires_at for one in await kv.list("lock:")}
            await asyncio.sleep(0.1)
        await kv.delete_range("lock:")
        with pytest.raises(Thrown, match="LOCK_LOST"):
            await running


async def test_a_nested_run_does_not_block_the_lock(example: Path, node: SecuredNode) -> None:
    inner = "new Lock(kv, 'a', {ttlMs: 2000}).run(() => 1)"
    async with both(example, node) as (kv, ts), asyncio.timeout(DEADLINE_SECONDS):
        with pytest.raises(Thrown, match="not reentrant"):
            await ts(f"new Lock(kv, 'a').run(() => new Lock(kv, 'b').run(() => {inner}))")
        # The work may start a call that it does not await.
        assert await ts(f"(await new Lock(kv, 'a').run(() => [{inner}]))[0]") == 1
        assert not await kv.list("lock:")


WORKER = """(async () => {
    const lock = new Lock(kv, 'a', {ttlMs: 2000}), outcomes = new Set();
    while (!globalThis.isDone) {
        const blocks = globalThis.blocks;
        await lock.run(async (held) => {
            const count = await kv.get('count');
            if (blocks) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 3000);
            const change = kv.atomic().put('count', [count[0] + 1, `${held.fencingToken}`, 'ts']);
            await held.check(change).commit();
        }).then(() => outcomes.add(`${blocks} ok`), (e) => outcomes.add(`${blocks} ${e.reason}`));
        if (blocks) globalThis.blocks = undefined;
    }
    return [...outcomes];
})()"""


@pytest.mark.cluster
async def test_protected_writes_never_overlap(example: Path, three_nodes: LocalCluster) -> None:
    """Each holder reads a count, and writes the next one. The lock is the only protection."""
    is_done = False

    async def work() -> None:
        while not is_done:
            with suppress(kvorum.LockLost, kvorum.Conflict, kvorum.DeadlineExceeded):
                async with Lock(kv, "a", ttl=2) as held:
                    count = (await kv.get_value("count"))[0]
                    value = [count + 1, str(held.fencing_token), "python"]
                    await held.check(kv.atomic()).put("count", value).commit()

    async def until_both_have_written() -> None:
        newest, writers = await kv.revision(), []
        async with asyncio.timeout(DEADLINE_SECONDS):
            while min(map(writers.count, ("ts", "python"))) < 5:
                change = await anext(watch)
                assert change.entry is not None
                history.append(change.entry.value)
                writers += [change.entry.value[2]] * (change.revision > newest)

    async with (
        kvorum.open(three_nodes.target, timeout=DEADLINE_SECONDS) as kv,
        connected(example, target=three_nodes.target) as ts,
        kv.watch(key="count", since=await kv.put("count", [0])) as watch,
    ):
        history: list[list[str]] = []
        workers = asyncio.gather(ts(WORKER), work())
        await until_both_have_written()
        three_nodes.kill(await three_nodes.leader())
        await until_both_have_written()
        await ts("globalThis.blocks = true")
        while await ts("globalThis.blocks"):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.1)
        await until_both_have_written()
        is_done = await ts("globalThis.isDone = true")
        outcomes, _ = await workers
    assert "true LOCK_LOST" in outcomes
    assert [int(one[0]) for one in history] == list(range(1, len(history) + 1))
    assert all(int(one[1]) < int(later[1]) for one, later in pairwise(history))
