"""The watches of the client in TypeScript."""

import asyncio
import random
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum._tools.local_cluster.cluster import LocalCluster
from tests.support.client.outages import unreachable_target
from tests.support.cluster import lasting_nodes as shared
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import SecuredNode
from tests.support.typescript import Thrown, TypeScript, both, connected

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

lasting_nodes = shared.lasting_nodes
three_nodes = shared.three_nodes


async def begin(ts: TypeScript, options: str, name: str = "loop") -> None:
    await ts(
        f"void (globalThis.{name} = (await kv.watch({options}).begin())[Symbol.asyncIterator]())"
    )


async def take(ts: TypeScript, count: int, field: str = "", name: str = "loop") -> list[Any]:
    async with asyncio.timeout(DEADLINE_SECONDS):
        return [await ts(f"(await {name}.next()).value{field}") for _ in range(count)]


@pytest.mark.parametrize("partitions", [1, 4])
async def test_both_languages_see_the_same_changes(
    example: Path, node: SecuredNode, partitions: int
) -> None:
    chance = random.Random(1)
    async with both(example, node, partitions=partitions) as (kv, ts):
        since = await kv.put("{a}:before", 1)
        await begin(ts, "{prefix: '{a}:'}")
        for n in range(30):
            atomic = kv.atomic().put("{a}other", n)
            for key in chance.sample("abcdü", 3):
                atomic.put(f"{{a}}:{key}", [n]) if n % 3 else atomic.delete(f"{{a}}:{key}")
            await atomic.commit()
        await kv.put("{a}:last", None, ttl=0.01)
        expected: list[dict[str, Any]] = []
        async with kv.watch("{a}:", since=since) as watch:
            while not expected or expected[-1]["kind"] != "expire":
                one = await anext(watch)
                value = {"value": one.entry.value} if one.entry else {}
                expected.append(
                    {"kind": one.kind, "key": one.key, "revision": str(one.revision)} | value
                )
        assert await take(ts, len(expected)) == expected

        # A watch that ends within a commit continues before that commit.
        first = [one for one in expected if one["revision"] == expected[0]["revision"]]
        resumed = await ts(
            """(async () => {
                const watch = kv.watch({prefix: '{a}:', since});
                for await (const _ of watch) break;
                const rest = kv.watch({prefix: '{a}:', since: watch.revision});
                for await (const next of rest.revisions()) return next.changes;
            })()""",
            since=str(since),
        )
        assert resumed == first


async def test_a_slow_reader_keeps_little_and_delays_nobody(
    example: Path, node: SecuredNode
) -> None:
    memory = "process.memoryUsage().arrayBuffers / 2 ** 20"
    async with both(example, node) as (kv, ts):
        await begin(ts, "{prefix: 'big', type: 'text', progressIntervalMs: 100}")
        await begin(ts, "{key: 'small'}", "other")
        before = await ts(memory)
        sizes = [2**20] * 60 + [6 * 2**20]  # The last value arrives in parts.
        for n, size in enumerate(sizes):
            await kv.put("big", "x" * (size + n), type="text")
        await kv.put("small", 1)
        assert await take(ts, 1, ".value", "other") == [1]
        assert await ts(memory) - before < 45
        assert await take(ts, 61, ".value.length") == [size + n for n, size in enumerate(sizes)]


async def test_how_a_watch_ends(example: Path, node: SecuredNode) -> None:
    loop = "(async () => {{ for await (const _ of {}); return 'ended'; }})()".format
    async with both(example, node) as (kv, ts):
        old = await kv.put("a", 1)
        await kv.put("a", 2)
        await kv.compact(await kv.put("a", "{", type="text"))
        for options, error in {
            f"{{key: 'a', since: {old}n}}": "COMPACTED",
            "{key: 'a', since: 99999n}": "FUTURE_REVISION",
            "{key: 'a', signal: AbortSignal.timeout(50)}": "AbortError",
            f"{{key: 'a', since: {old + 1}n}}": 'in the key "a"|COMPACTED',
            "{prefix: undefined}": "TypeError",
            "{}": "either a key or a prefix",
            "{key: 'a', since: 'null'}": "expected a revision",
        }.items():
            with pytest.raises(Thrown, match=error):
                await ts(loop(f"kv.watch({options})"))
        await ts("void (globalThis.watch = await kv.watch({key: 'a'}).begin())")
        assert (await ts(f"Promise.all([{loop('watch')}, watch.close()])"))[0] == "ended"
        await begin(ts, "{key: 'a'}")
        await kv.namespace("default").namespaces.drop("shop")
        dropped = r'NAMESPACE_NOT_FOUND.*"shop".*connect again'
        with pytest.raises(Thrown, match=dropped):
            await take(ts, 1)
        with pytest.raises(Thrown, match=dropped):
            await ts("kv.watch({key: 'a', since: 1n}).begin()")


async def test_a_watch_cannot_begin_in_an_outage(example: Path) -> None:
    with unreachable_target() as target:
        async with connected(example, opening="open", target=target, timeoutMs=300) as ts:
            for since in ("undefined", "1n"):
                beginning = f"kv.watch({{key: 'a', since: {since}}}).begin()"
                assert await ts(f"{beginning}.catch((error) => error.isOutage)") is True


@pytest.mark.cluster
async def test_a_watch_leaves_a_frozen_node(example: Path, three_nodes: LocalCluster) -> None:
    async with (
        kvorum.open(three_nodes.target, timeout=DEADLINE_SECONDS) as kv,
        connected(example, target=three_nodes.target) as ts,
    ):
        await begin(ts, "{key: 'a', progressIntervalMs: 200}")
        used = await ts("[...kv.connection.feeds.links].find(([, link]) => link.streams)[0]")
        await kv.put("a", 1)
        three_nodes.pause(next(one.name for one in three_nodes.nodes if one.address == used))
        await kv.put("a", 2)
        assert await take(ts, 2, ".value") == [1, 2]


@pytest.mark.cluster
async def test_a_node_without_a_replica_leads_to_one(
    example: Path, three_nodes: LocalCluster
) -> None:
    async with kvorum.open(three_nodes.target, timeout=DEADLINE_SECONDS) as kv:
        await kv.namespaces.create("single", replicas=1, partitions=3)
        try:
            async with connected(example, target=f"{three_nodes.nodes[0].address}/single") as ts:
                for key in "abcdef":
                    await begin(ts, f"{{key: '{key}'}}")
                    await kv.namespace("single").put(key, key)
                    assert await take(ts, 1, ".value") == [key]
        finally:
            await kv.namespaces.drop("single")


async def test_many_watches_share_a_signal_without_a_warning(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (_, ts):
        warnings = await ts("""(async () => {
            const [{ signal }, names] = [new AbortController(), []];
            process.on("warning", ({ name }) => names.push(name));
            for (let i = 0; i < 12; i++) await kv.watch({ key: "a", signal }).begin();
            return names;
        })()""")
    assert warnings == []
