"""`kv.atomic()` and `kv.transaction()` in TypeScript, and the patterns that take part in them."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import product
from pathlib import Path

import pytest

from kvorum import IndexEntry, Transaction
from kvorum.patterns import Cache, Collection, Counter, Index, Unique
from tests.support.client.transaction_vectors import TRANSACTIONS, record_calls, stored
from tests.support.node.secured import SecuredNode
from tests.support.typescript import Thrown, both
from tests.support.typescript_calls import COUNTING

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SHOP = """void Object.assign(globalThis, {
    orders: await Collection.open(kv, '{s}order', {seat: {fields: ['seat'], unique: true}}),
    stock: new Counter(kv, '{s}stock', {ttlMs: 900_000}),
    pages: new Cache(kv, '{s}pages', {ttlMs: 900_000}),
    sell(change, id, seat) {
        orders.putTo(change, id, {seat, row: 1});
        stock.addTo(change, -1, {min: 0});
        pages.invalidateIn(change, 'seats', 'seats');
        return change.put('{s}sold', id);
    },
})"""


async def test_the_vectors(example: Path, node: SecuredNode) -> None:
    run = """(async (cursor) => {
        const { txn } = kv, sent = [];
        kv.txn = function (fields) { return sent.push(fields), txn.call(this, fields); };
        await kv.transaction(async (txn) => {
            for (const [call, key, argument] of steps) {
                if (call === 'list') await txn.list({prefix: key, limit: argument});
                else await txn[call](key, argument);
            }
        });
        delete kv.txn;
        const checks = (sent[0]?.checks ?? []).map(({key, range, revision}) => range
            ? [`${range.start}`, `${range.end}`] : [`${key}`, revision > 0n]);
        const writes = (sent[0]?.operations ?? []).flatMap(Object.entries);
        return {checks, writes: writes.map(([kind, {key}]) => [kind, `${key}`])};
    })()"""
    async with both(example, node) as (kv, ts):
        for vector in TRANSACTIONS:
            await stored(kv)
            assert await ts(run, steps=vector["steps"]) == vector["commit"]


@pytest.mark.parametrize("partitions", [1, 3])
async def test_a_sale_is_written_completely_or_not_at_all(
    example: Path, node: SecuredNode, partitions: int
) -> None:
    async with both(example, node, partitions=partitions) as (kv, ts):
        await ts(SHOP)
        orders = Collection(kv, "{s}order", indexes={"seat": Unique("seat"), "row": Index("row")})
        stock, pages = Counter(kv, "{s}stock"), Cache(kv, "{s}pages", ttl=900)
        await stock.add(2)
        await pages.set("map", 1, tags=["seats"])
        await orders.reindex()  # TypeScript finds the new index only in its commit.
        revision = await ts("(await sell(kv.atomic(), '1', 'A1').commit()).revision")
        [order] = await orders.find("row", 1)
        assert (order.key, order.revision) == ("1", int(revision))
        assert (await stock.get(), await pages.get("map")) == (1, None)
        assert await kv.ttl("counter:{s}stock")

        taken = "kv.atomic().check('{s}sold', {exists: false})"
        for code, reason in {
            "sell(kv.atomic(), '2', 'A1').commit()": "UNIQUE_VIOLATION",
            f"sell({taken}, '2', 'A2').commit()": "CONFLICT, mayBeApplied: false.*sold",
            "kv.transaction((txn) => { sell(txn, '2', 'A2'); throw Error('mine') })": "mine",
        }.items():
            with pytest.raises(Thrown, match=reason):
                await ts(code)
        await orders.drop_index("row")
        await ts("kv.transaction((txn) => void sell(txn, '2', 'A2'), {attempts: 1})")
        with pytest.raises(Thrown, match="OUT_OF_BOUNDS"):
            await ts("sell(kv.atomic(), '3', 'A3').commit()")
        assert [one.key for one in await orders.list()] == ["1", "2"]
        assert await kv.get_value("{s}sold") == "2"


async def test_concurrent_changes_all_count(example: Path, node: SecuredNode) -> None:
    """Each reader sees the sum of both accounts, although it reads them one after the other."""
    move = """kv.transaction(async (txn) => {
        const [a, b] = [await txn.get('a') ?? 0, await txn.get('b') ?? 0];
        if (a + b) throw Error('an inconsistent read');
        txn.put('a', a - 1).put('b', b + 1);
        return txn.get('b');
    }, {attempts: 1000})"""
    append = "carts.update('ann', (old) => [...old, n], {default: []})"
    async with both(example, node) as (kv, ts):
        assert sorted(await asyncio.gather(*(ts(move) for _ in range(10)))) == [*range(1, 11)]
        await ts("void (globalThis.carts = await Collection.open(kv, 'cart', {}))")
        carts = Collection(kv, "cart")
        await asyncio.gather(
            *(ts(append, n=n) for n in range(60)),
            *(carts.update("ann", lambda old: [*old, -1], default=[]) for _ in range(5)),
        )
        assert sorted((await ts("carts.get('ann')"))["value"]) == [*[-1] * 5, *range(60)]


async def test_each_change_of_what_was_read_is_a_conflict(example: Path, node: SecuredNode) -> None:
    attempts = """(async (count = 0) => {
        const { outsideTransaction } = await import('../base/transaction-guard.js');
        await kv.transaction(async (txn) => {
            await txn.get('absent');
            await txn.list({prefix: 'p:', limit: 2});
            if (!count++) await outsideTransaction(() => kv.put(key, 1));
            txn.put('result', 1);
        });
        return count;
    })()"""
    async with both(example, node) as (kv, ts):
        for key, count in {"absent": 2, "p:1": 2, "p:0": 2, "p:3": 1, "other": 1}.items():
            await stored(kv)
            assert await ts(attempts, key=key) == count
        await kv.put("code", 1, ttl=0.2)
        await asyncio.sleep(0.3)
        read = "kv.transaction(async (txn) => [await txn.get('a'), await txn.get('code')])"
        assert await ts(read) == [1, None]


async def test_mistakes_are_refused(example: Path, node: SecuredNode) -> None:
    beside = ["kv.get('a')", "kv.put('a', 1)", "stock.add()", "orders.findBy('seat', 'a')"]
    beside += ["kv.atomic().put('a', 1).commit()", "kv.transaction(() => {})"]
    async with both(example, node, partitions=64) as (kv, ts):
        await ts(SHOP)
        for body, message in {
            **{f"Promise.all([{call}])": "no part of the transaction" for call in beside},
            "txn.add('a').get('a')": "cannot be read after add",
            "txn.put('a', 1).add('a')": "already written",
            "txn.put('{p}:1', 1).list({prefix: '{p}:'})": "list before",
            "(await txn.get('{a}'), txn.get('{b}'))": "CROSS_PARTITION",
            "txn.list({prefix: 'p:'})": "CROSS_PARTITION",
            "new Counter({txn: 1, namespace: 'other'}, 'a').addTo(txn)": 'namespace "other"',
        }.items():
            with pytest.raises(Thrown, match=message):
                await ts(f"kv.transaction(async (txn) => {body})")
        for code, message in {
            "(await kv.transaction((txn) => txn)).put('a', 1)": "has ended",
            "kv.atomic().check('a', {revision: undefined})": "an absent key has 0n",
            "kv.atomic().check('a', {})": "exactly one",
            "kv.atomic().put('a', 1).delete('a')": "already written",
            "kv.atomic().put('{s}order:1', {}).commit()": "use put of the Collection",
            "orders.putTo(kv, '1', {})": "kv.atomic",
            "orders.getFrom(kv.atomic(), '1')": "kv.transaction",
        }.items():
            with pytest.raises(Thrown, match=message):
                await ts(code)
        assert not await kv.exists("a")

        # A cache may compute, another request may run meanwhile, and a timer may outlive the body.
        allowed = """(async (later) => {
            const running = kv.transaction(async () => {
                await pages.getOrCompute('a', [], () => kv.put('computed', 1).then(Number));
                later = running.then(() => kv.put('later', 1));
                await other;
            });
            const other = kv.put('other', 1);
            return (await running, Boolean(await later));
        })()"""
        assert await ts(allowed)


async def test_no_call_needs_more_round_trips_than_in_python(
    example: Path, node: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with both(example, node) as (kv, ts):
        await ts(SHOP)
        await ts("(await stock.add(99n), orders.put('0', {seat: 'A0'}))")
        await ts(COUNTING)
        orders = Collection(kv, "{s}order", indexes={"seat": Unique("seat")})
        stock, pages = Counter(kv, "{s}stock", ttl=900), Cache(kv, "{s}pages", ttl=900)
        await orders.put("0", {"seat": "A0"})

        async def sell() -> None:
            change = kv.atomic()
            await orders.put_to(change, "3", {"seat": "A3"})
            stock.add_to(change, -1, min=0)
            pages.invalidate_in(change, "seats")
            await change.commit()

        async def rewrite(txn: Transaction) -> None:
            await orders.get_from(txn, "0")
            await orders.put_to(txn, "0", {"seat": "A0"})

        async def scan() -> None:
            assert [one async for one in orders.scan("seat", "A0")]

        body = "async (txn) => orders.putTo(txn, '0', (await orders.getFrom(txn, '0')).value)"
        calls: dict[str, tuple[int, Callable[[], Awaitable[object]]]] = {
            "sell(kv.atomic(), '1', 'A1').commit()": (1, sell),
            f"kv.transaction({body})": (2, lambda: kv.transaction().run(rewrite)),
            "orders.create('2', {})": (1, lambda: orders.create("4", {})),
            "orders.update('0', (old) => old)": (2, lambda: orders.update("0", {"n": 1})),
            "orders.getMany(['0', '1'])": (1, lambda: orders.get_many(["0", "1"])),
            "orders.findBy('seat', 'A0')": (1, lambda: orders.find("seat", "A0")),
            "orders.count('seat', 'A0')": (1, lambda: orders.count("seat", "A0")),
            "orders.count()": (1, orders.count),
            "orders.scan('seat', 'A0').next()": (1, scan),
            "kv.getAndDelete('a')": (1, lambda: kv.get_and_delete("a")),
            "pages.clear()": (4, pages.clear),
        }
        sent = record_calls(kv, monkeypatch)
        for code, (count, python) in calls.items():
            sent.clear()
            await python()
            theirs = await ts(f"(attempts.length = 0, await {code}, attempts.length)")
            assert count == theirs <= len(sent), code


async def test_keep_ttl_keeps_that_of_an_earlier_write(example: Path, node: SecuredNode) -> None:
    """The result is that of the same writes in two commits."""
    writes = ["put(key, 1)", "put(key, 1, {ttlMs: 3e6})", "put(key, 1, {keepTtl: true})"]
    writes += ["delete(key)", "add(key, 1, {ttlMs: 3e6})"]
    async with both(example, node) as (kv, ts):
        for write, exists, ttl in product(writes, [False, True], ["undefined", "2e6"]):
            later = f"put(key, 2, {{keepTtl: true, ttlMs: {ttl}}})"
            for key in "ab":
                await (kv.put(key, 0, ttl=1000) if exists else kv.delete(key))
            await ts(f"kv.transaction((txn) => void txn.{write}.{later})", key="a")
            for one in (write, later):
                await ts(f"kv.atomic().{one}.commit()", key="b")
            assert await kv.ttl("a") == pytest.approx(await kv.ttl("b"), abs=400), (write, later)


async def test_lists_are_whole_at_one_revision(example: Path, node: SecuredNode) -> None:
    """The last key is deleted after the first message of each list, and then written again."""
    run = """(async () => {
        const { list } = Object.getPrototypeOf(kv), sizes = [];
        const { outsideTransaction } = await import("../base/transaction-guard.js");
        kv.list = async function (request, ...rest) {
            if (request?.pageToken) await outsideTransaction(() => kv.delete("k:5"));
            return list.call(this, request, ...rest);
        };
        const byIndex = { index: { index: "i" }, pageSize: 6 };
        const indexEntries = [{ index: "i", value: Buffer.from("a") }];
        const put = { key: Buffer.from("k:5"), value: Buffer.from("1"), indexEntries };
        for (const read of [
            async () => (await kv.list({ prefix: "k:" })).entries,
            async () => (await kv.list({ prefix: "k:", limit: 4 })).entries,
            async () => (await kv.transaction((txn) => txn.list({ prefix: "k:" }))).entries,
            async () => (await kv.listWhole(byIndex)).indexValues,
            () => Array.fromAsync(kv.scan({ prefix: "k:" })),
        ]) {
            await kv.txn({ operations: [{ put }] });
            sizes.push((await read()).length);
        }
        delete kv.list;
        return sizes;
    })()"""
    async with both(example, node) as (kv, ts):
        for number in range(5):
            await kv.put(f"k:{number}", "a" * 1_500_000, index_entries=[IndexEntry("i", "a")])
        assert await ts(run) == [6, 4, 6, 6, 5]


async def test_a_failed_operation_names_its_key(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (_, ts):
        sell = "kv.atomic().add('a', 1).add('b', -1, {min: 0}).add('c', 1).commit()"
        with pytest.raises(Thrown, match=r'the min 0 \(key "b"\)'):
            await ts(sell)
        otherwise = """kv.txn({
            checks: [{key: Buffer.from('a'), exists: true}],
            operations: [{add: {key: Buffer.from('a'), amount: 1n}}],
            otherwise: [{add: {key: Buffer.from('c'), amount: 2n, max: 1n}}],
        }).catch((error) => error.metadata.key)"""
        assert await ts(otherwise) == "c"


async def test_a_read_returns_the_revision_for_a_check(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        revision = await kv.put("offer", {"price": 10.0})
        entry = {"key": "offer", "value": {"price": 10}, "revision": str(revision)}
        assert await ts("kv.getEntry('offer')") == entry
        assert (await ts("kv.getEntry('offer', {type: 'text'})"))["value"] == '{"price":10.0}'
        assert await ts("kv.getEntry('absent')") is None
        await ts("""kv.getEntry('offer').then(({ key, revision }) =>
            kv.atomic().check(key, { revision }).put(key, 'sold').commit())""")
        assert await kv.get_value("offer") == "sold"


async def test_a_signal_ends_a_body_that_waits(example: Path, node: SecuredNode) -> None:
    program = """(async () => {
        const [left, answer] = [new AbortController(), Promise.withResolvers()];
        let body;
        const wait = async (txn) => {
            txn.put('a', (await txn.get('a')) ?? 1);
            setTimeout(() => left.abort());
            await answer.promise;
            txn.put('b', 2);
        };
        const error = await kv.transaction((txn) => (body = wait(txn)), { signal: left.signal })
            .catch((error) => error);
        answer.resolve();
        return [error.name, error.mayBeApplied, await body.then(() => 'open', () => 'closed')];
    })()"""
    async with both(example, node) as (kv, ts):
        assert await ts(program) == ["AbortError", False, "closed"]
        assert not await kv.list()
