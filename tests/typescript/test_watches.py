"""The watches of the client in TypeScript."""

import asyncio
import random
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.errors import Overloaded
from tests.support.client.fake_watches import (
    WatchingNode,
    balancer_with_a_refusing_node,
    full_but_for_every_second_watch,
)
from tests.support.client.outages import unreachable_target
from tests.support.cluster import lasting_nodes as shared
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.returning import returning_node
from tests.support.node.secured import SecuredNode
from tests.support.typescript import Thrown, TypeScript, both, connected

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

lasting_nodes = shared.lasting_nodes
three_nodes = shared.three_nodes

OPENING = """kv.connection.feeds.open(
    {
        begin: { key: Buffer.from("a"), afterRevision: 3n, progressIntervalMs: 3_600_000 },
        group: "default",
        isConfirmed: true,
    },
    performance.now() + 15_000,
    new AbortController().signal,
).then((feed) => feed.hasBegun)"""  # `kv.watch` needs calls that the fake nodes lack.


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


async def test_ending_an_iterator_or_a_block_closes_the_watch(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (_, ts):
        results = await ts("""(async () => {
            const { groups } = kv.connection.feeds, results = [];
            for (const method of [Symbol.asyncIterator, "revisions"]) {
                const loop = (await kv.watch({ key: "a" }).begin())[method]();
                const waiting = loop.next();
                await kv.get("a");
                await loop.return();
                results.push((await waiting).done, groups.size);
            }
            {
                await using watch = await kv.watch({ key: "a" }).begin();
                results.push(groups.size);
            }
            return [...results, groups.size];
        })()""")
    assert results == [True, 0, True, 0, 1, 0]


async def test_a_watch_continues_after_a_value_that_cannot_be_read(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (kv, ts):
        since = await kv.put("start", 1)
        await kv.atomic().put("j1", 1).put("j2", "{", type="text").put("j3", 3).commit()
        await kv.put("j4", 2**60)
        await kv.put("j5", 5)
        program = """(async () => {
            const seen = [];
            for (let from = since; seen.length < 5; ) {
                const watch = kv.watch({ prefix: "j", since: from });
                try {
                    for await (const { key } of watch) if (seen.push(key) === 5) break;
                } catch (error) {
                    seen.push(`error ${error.message.match(/j\\d/)}`);
                }
                from = watch.revision;
            }
            return seen;
        })()"""
        assert await ts(program, since=str(since)) == ["j1", "j3", "error j2", "error j4", "j5"]


@pytest.mark.parametrize("later_writes", [0, 10], ids=["lower revision", "higher revision"])
async def test_watches_continue_together_and_notice_a_history_that_has_gone_back(
    example: Path, tmp_path: Path, later_writes: int
) -> None:
    async with returning_node(tmp_path) as node, connected(example, target=node.address) as ts:
        await ts("""(async () => {
            const begin = async () => (await kv.watch({key: 'a'}).begin())[Symbol.asyncIterator]();
            globalThis.loops = await Promise.all(Array.from({ length: 600 }, begin));
        })()""")
        await node.take_snapshot()
        results = "loops.map((loop) => loop.next().then((n) => n.value.value, (e) => e.reason))"
        for number in range(3):
            await ts("kv.put('a', number)", number=number)
            assert await ts(f"Promise.all({results})") == [number] * 600
        assert await ts("[...kv.connection.feeds.links.values()].map((one) => one.streams)") == [1]
        async with node.at_snapshot() as operator:
            for number in range(later_writes):
                await operator.put("a", number)
        assert await ts(f"Promise.all({results})") == ["COMPACTED"] * 600


@pytest.mark.parametrize("begins", [0, 1])
async def test_a_refused_watch_reaches_another_node_behind_a_load_balancer(
    example: Path, begins: int
) -> None:
    async with (
        balancer_with_a_refusing_node(begins=begins) as address,
        connected(example, opening="open", target=address) as ts,
    ):
        for _ in range(begins + 1):
            assert await ts(OPENING) is True


async def test_the_watches_that_a_full_node_begins_one_by_one_share_few_streams(
    example: Path,
) -> None:
    async with WatchingNode("n1") as n1:
        n1.watch_script = full_but_for_every_second_watch()
        async with connected(example, opening="open", target=n1.address) as ts:
            for _ in range(12):
                assert await ts(OPENING) is True
            assert (n1.open_streams, n1.open_watches) == (4, 12)


@pytest.mark.parametrize("turn", [0, 1])
async def test_watches_begin_at_a_leader_that_invites_them_and_leave_it_if_it_refuses(
    example: Path, turn: int
) -> None:
    async with WatchingNode("n1") as n1, WatchingNode("n2") as n2:
        n1.lead(term=1)
        n1._leadership.invites_watches = True
        n2.follow(n1, term=1)
        async with connected(example, opening="open", target=f"{n1.address},{n2.address}") as ts:
            await ts(f"kv.connection.feeds.turn = {turn}")
            await ts("kv.connection.feeds.nodes.listen()")
            async with asyncio.timeout(DEADLINE_SECONDS):
                while await ts("kv.connection.feeds.nodes.invitation ?? ''") != n1.address:
                    pass
            assert await ts(OPENING) is True
            assert (n1.open_watches, n2.open_watches) == (1, 0)
            n1.watch_script = lambda _: [Overloaded("full")]
            assert await ts(OPENING) is True
            assert (n1.open_watches, n2.open_watches) == (1, 1)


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
