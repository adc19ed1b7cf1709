"""The timeout and the signal of a call in TypeScript, and programs that do without the cluster."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import kvorum
from kvorum._programs.local_cluster.processes import free_ports
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import SecuredNode
from tests.support.node.served import config_at, serving
from tests.support.typescript import Thrown, bookings, both, connected
from tests.support.typescript_calls import COUNTING, until_streaming

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SILENCE = """(async () => {
    const { Channel } = await import("../transport/channel.js"), { attempt } = Channel.prototype;
    const held = new Promise((resolve) => (globalThis.release = resolve));
    Channel.prototype.attempt = async function (...given) {
        await held;
        return attempt.apply(this, given);
    };
})()"""
"""The node gets no attempt until `release` is called."""

PATTERNS = """void Object.assign(globalThis, {
    ...await import("../index.js"),
    users: await Collection.open(kv, "user", {n: {fields: ["n"]}}),
    views: new Counter(kv, "views"),
    codes: new Expiring(kv, "code", {ttlMs: 900_000}),
    pages: new Cache(kv, "pages", {ttlMs: 900_000}),
})"""
READS = [
    *("kv.get('a', o)", "kv.list({prefix: 'a', ...o})", "kv.scan(o).next()", "kv.ttl('a', o)"),
    *("kv.ping(o)", "kv.transaction((txn) => txn.get('a'), o)", "page(kv, 'a', o)"),
    *("batchGet(kv, ['a'], o)", "users.get('a', o)", "users.getMany(['a'], o)", "users.list(o)"),
    *("users.find('n', 1, o)", "users.count(o)", "users.update('a', (old) => old, o)"),
    *("views.get(o)", "codes.get('a', o)", "pages.get('a', o)", "pages.set('a', 1, ['a'], o)"),
    *("pages.getOrCompute('a', [], () => 1, o)", "Collection.open(kv, 'other', {}, o)"),
    "readFlag(kv, 'a', 'flag', o)",
]
WRITES = [
    *("kv.put(k, 1, o)", "kv.delete(k, o)", "kv.getAndDelete(k, o)", "kv.touch(k, 9, o)"),
    *("kv.deletePrefix(k, o)", "kv.atomic().put(k, 1).commit(o)", "batchPut(kv, [[k, 1]], o)"),
    *("users.put(k, {}, o)", "users.create(k, {}, o)", "users.delete(k, o)", "codes.put(k, 1, o)"),
    *("new Counter(kv, k).add(1n, o)", "pages.invalidate(k, o)", "pages.delete(k, o)"),
    *("setFlag(kv, k, {}, 'flag', o)", "deleteFlag(kv, k, 'flag', o)"),
]


@pytest.mark.parametrize("is_signal", [False, True])
async def test_each_call_ends_at_its_limit(
    example: Path, node: SecuredNode, is_signal: bool
) -> None:
    calls = ", ".join(f"(k) => {call}" for call in READS + WRITES)
    program = f"""(async () => {{
        const stop = new AbortController();
        const o = is_signal ? {{signal: stop.signal}} : {{timeoutMs: 1000}};
        const errors = [{calls}].map((call, n) => call(`${{n}}.`).catch((error) => error));
        setImmediate(() => stop.abort());
        return (await Promise.all(errors)).map((one) => [one.name, one.isOutage, one.mayBeApplied]);
    }})()"""
    async with both(example, node) as (_, ts):
        await ts(PATTERNS)
        await ts(SILENCE)
        kind = ["AbortError", False] if is_signal else ["KvorumError", True]
        expected = [[*kind, False]] * len(READS) + [[*kind, True]] * len(WRITES)
        assert await ts(program, is_signal=is_signal) == expected


async def test_calls_behind_longer_ones_keep_their_timeout(
    example: Path, node: SecuredNode
) -> None:
    program = """(async () => {
        for (let n = 0; n < 64; n++) kv.put(`${n}`, 1, {timeoutMs: Infinity});
        const put = kv.put('0', 2).catch((error) => error);
        await new Promise(setImmediate);
        const errors = await Promise.all([put, kv.ping().catch((error) => error)]);
        return errors.map((one) => [one.isOutage, one.mayBeApplied]);
    })()"""
    async with both(example, node) as (_, ts):
        await ts("kv.put('a', 0)")
        await ts(SILENCE)
        await ts("kv.connection.timeoutMs = 50")
        async with asyncio.timeout(DEADLINE_SECONDS):
            assert await ts(program) == [[True, False]] * 2


async def test_a_write_that_has_ended_unsent_is_never_sent(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (kv, ts):
        await ts("kv.put('a', 0)")
        await ts(SILENCE)
        await ts("void (globalThis.first = kv.put('a', 'x'.repeat(1e5)))")
        for limit in ("timeoutMs: 50", "signal: AbortSignal.abort()"):
            with pytest.raises(Thrown, match="mayBeApplied: false"):
                await ts(f"kv.put('a', 1, {{{limit}}})")
        await ts("(release(), await first, kv.touch('a', 900_000))")
        assert await kv.get_value("a") == "x" * 100_000


async def test_a_cache_computes_in_an_outage(example: Path, node: SecuredNode) -> None:
    get = "lenient.getOrCompute(id, [], () => ++computed, {timeoutMs})"
    async with both(example, node) as (kv, ts):
        await ts("""void Object.assign(globalThis, {computed: 0,
            lenient: new Cache(kv, 'c', {ttlMs: 900_000, onUnavailable: 'compute'})})""")
        assert await ts(get, id="a", timeoutMs=60_000) == 1
        with pytest.raises(Thrown, match="mine"):
            await ts("lenient.getOrCompute('b', [], () => { computed++; throw Error('mine') })")
        await ts(SILENCE)
        assert await ts(get, id="a", timeoutMs=50) == 3
        assert await ts(get, id="a", timeoutMs=1e9) == 4  # It does not wait again.

        # An entry would lack the tags of a value that was computed without the store.
        outer = "new Cache(kv, 'outer', {ttlMs: 900_000})"
        await ts("release()")
        while await ts(get, id="a", timeoutMs=60_000) != 1:
            pass
        late = get.replace("{timeoutMs}", "{timeoutMs: 1e-6}")
        await ts(f"{outer}.getOrCompute('a', [], () => {late})", id="a")
        assert not await kv.exists("cache:outer:e:a")
        await ts("kv.close()")
        assert await ts(get, id="a", timeoutMs=60_000) > 4


async def test_close_leaves_only_writes_in_doubt(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (_, ts):
        program = """(async () => {
            await kv.put('a', 1);
            const { Session } = await import('../transport/session.js');
            Session.prototype.flush = () => {};
            const calls = [kv.get('a'), kv.put('a', 1)].map((call) => call.catch((error) => error));
            await new Promise(setImmediate);
            await kv.close({timeoutMs: 0});
            return (await Promise.all(calls)).map((one) => [one.reason, one.mayBeApplied]);
        })()"""
        await ts(COUNTING)
        await until_streaming(ts)
        assert await ts(program) == [["CLOSED", False], ["CLOSED", True]]


@pytest.mark.parametrize("partitions", [1, 2])
async def test_a_cluster_without_the_data_is_refused(
    example: Path, tmp_path: Path, partitions: int
) -> None:
    [port] = free_ports(1)

    @asynccontextmanager
    async def cluster(folder: str) -> AsyncIterator[None]:
        async with serving(config_at(tmp_path / folder, port)), kvorum.open(address) as kv:
            if "shop" not in [one.name for one in await kv.namespaces.list()]:
                await kv.namespaces.create("shop", partitions=partitions)
            yield

    address = f"127.0.0.1:{port}"
    async with connected(example, addresses=[address], namespace="shop", opening="open") as ts:
        async with cluster("data"):
            await ts("kv.put('paid', 1)")
        async with cluster("empty"):
            for call in ("get('paid', ", "put('paid', 2, "):
                with pytest.raises(Thrown, match="another cluster"):
                    await ts(f"(kv.connection.timeoutMs = 3000, kv.{call}{{}}))")
        async with cluster("data"):
            assert await ts("kv.get('paid', {timeoutMs: 60_000})") == 1


@pytest.mark.parametrize("has_connected", [False, True])
async def test_a_longer_timeout_also_applies_to_the_first_call(
    example: Path, tmp_path: Path, has_connected: bool
) -> None:
    """The first call looks up the namespace, and the first write registers the client."""
    [port] = free_ports(1)
    config = config_at(tmp_path, port)
    begin = """void (globalThis.patient = Promise.all([
        kv.ready(o), kv.ping(o), kv.get('absent', o), kv.put('a', 1, o),
    ].map((call) => call.then(() => 'done', (error) => error.reason))))"""
    async with connected(example, addresses=[f"127.0.0.1:{port}"], opening="open") as ts:
        if has_connected:
            async with serving(config):
                await ts("kv.ready()")
        await ts("kv.connection.timeoutMs = 500")
        await ts(begin, o={"timeoutMs": 120_000})
        with pytest.raises(Thrown, match=r"UNAVAILABLE|DEADLINE_EXCEEDED"):
            await ts("kv.put('b', 1)")
        await ts("kv.connection.timeoutMs = 60_000")
        async with serving(config):
            assert await ts("patient") == ["done"] * 4


async def test_a_longer_timeout_applies_to_the_reads_of_a_write(
    example: Path, tmp_path: Path
) -> None:
    """For an index whose function returns a time, a put first reads the stored record."""
    [port] = free_ports(1)
    config = config_at(tmp_path, port)
    put = "bookings.put('a', {at: '2030-01-02T09:00:00Z'}, {timeoutMs: 120_000})"
    async with connected(example, addresses=[f"127.0.0.1:{port}"], opening="open") as ts:
        async with serving(config):
            await ts(f"void (globalThis.bookings = {bookings('new Date(one.at)')})")
        await ts("kv.connection.timeoutMs = 500")
        await ts(f"void (globalThis.patient = {put}.catch((error) => error.reason))")
        for _ in range(2):  # The second call ends after each step that has the same timeout.
            with pytest.raises(Thrown, match=r"UNAVAILABLE|DEADLINE_EXCEEDED"):
                await ts("kv.get('b')")
        await ts("kv.connection.timeoutMs = 60_000")
        async with serving(config):
            assert await ts("patient") is True


@pytest.mark.parametrize("has_connected", [False, True])
async def test_close_does_not_wait_for_the_steps_of_ended_calls(
    example: Path, tmp_path: Path, has_connected: bool
) -> None:
    """These steps look up the namespace, and register the client."""
    [port] = free_ports(1)
    config = config_at(tmp_path, port)
    calls = """Promise.all([{timeoutMs: 50}, {signal: AbortSignal.timeout(50)}].flatMap(
        (o) => [kv.list(o), kv.put('a', 1, o)].map((call) => call.catch((error) => error.isOutage))
    ))"""
    options = {"addresses": [f"127.0.0.1:{port}"], "namespace": "shop", "timeoutMs": 1e9}
    async with connected(example, opening="open", **options) as ts:
        if has_connected:
            async with serving(config), kvorum.open(f"127.0.0.1:{port}") as kv:
                await kv.namespaces.create("shop", partitions=2)
                await ts("kv.ready()")
        assert await ts(calls) == [True] * 4
        async with asyncio.timeout(DEADLINE_SECONDS):
            await ts("kv.close()")
