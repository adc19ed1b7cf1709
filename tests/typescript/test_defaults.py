"""With default options, the client in TypeScript gives the right result or an error."""

from pathlib import Path

import pytest

from kvorum.patterns import Cache, Collection, Index, batch_put
from tests.support.node.secured import SecuredNode
from tests.support.typescript import USERS, Thrown, both
from tests.support.typescript_calls import COUNTING

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

CACHE = "new Cache(kv, 'c', {ttlMs: 900_000})"


async def test_a_wrong_argument_changes_nothing(example: Path, node: SecuredNode) -> None:
    codes = "new Expiring(kv, 'a', {ttlMs: 1000})"
    put = "{key: Buffer.from('a'), value: Buffer.from('1')}"
    async with both(example, node) as (kv, ts):
        await ts(f"void (globalThis.users = {USERS})")
        for code, message in {
            f"{codes}.put('a', 1, {{ttlMs: 5}})": 'unknown option "ttlMs"',
            f"{codes}.touch('a', 5000)": "must be an object",
            "kv.delete('a', 7)": "must be an object",
            "kv.get('a', AbortSignal.abort())": "must be an object",
            "kv.put('a', 1, {}, {ttlMs: 5})": "too many arguments",
            f"kv.txn({{check: [], operations: [{{put: {put}}}]}})": 'unknown field "check"',
            f"kv.txn({{operations: [{{put: {{...{put}, ttl_ms: 1n}}}}]}})": '"ttl_ms" in put',
            "kv.txn({operations: [{put: {key: 'a'}}]})": 'a Buffer as "key"',
            f"{CACHE}.set('a', 1, [], {{ttl: 60}})": 'unknown option "ttl"',
            f"{CACHE}.set('a', 1, [], {{ttlMs: 1e9}})": "maxTtlMs",
            f"{CACHE}.invalidate('a', ['b'])": "as a tag, not Array",
            "kv.put('a', 1, {ifRevision: undefined})": r"\?\? 0n",
            "kv.delete('a', {ifRevision: undefined})": r"\?\? 0n",
            "users.put('1', {}, undefined)": "use update",
            "users.put('1', {}, undefined, {keepTtl: true})": "use update",
            "users.update('1', (old) => {}, {default: {}})": "must return",
            "users.update('1', async (old) => old, {default: {}})": "await it",
            "users.find('email', {})": "use range",
            "users.count('email', {})": "use range",
            "users.count('email', undefined)": "not Undefined",
            "users.scan('email', {prefix: ''}).next()": "use range",
            "range({prefix: undefined})": '"prefix"',
            "page(kv, undefined)": "as a prefix",
            "kv.list({prefix: undefined})": '"prefix"',
            "kv.scan({prefix: undefined}).next()": '"prefix"',
            "new Counter(kv, 'a', {of: undefined})": '"of"',
            "kv.put('a', {price: new class { #cents = 1 }})": '"price" has no public fields',
        }.items():
            with pytest.raises(Thrown, match=f"(Type|Range)Error: .*{message}"):
                await ts(code)
        assert [one.key for one in await kv.list()] == ["collection:{user}"]
        correct = "[{}, Object.create(null), new class {}, new class { #a; toJSON = () => ({}) }]"
        await ts(f"kv.put('a', {correct}, {{ttlMs: undefined, unknown: undefined}})")
        assert await kv.get_value("a") == [{}] * 4


async def test_a_list_is_complete(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        await batch_put(kv, {f"a:{n}": n for n in range(101)})
        for options, count in {"": 101, "cursor: undefined": 100, "limit: 5": 5}.items():
            assert await ts(f"(await kv.list({{prefix: 'a:', {options}}})).entries.length") == count
        await batch_put(kv, {f"a:{n}": "a" * 2**20 for n in range(4)})
        assert await ts("(await kv.list({prefix: 'a:'})).entries.length") == 101


async def test_the_small_calls(example: Path, node: SecuredNode) -> None:
    ids = """(async (found = []) => {
        for await (const {id, value} of a.scan(...given)) {
            if (!found.length) await a.put(id, {n: 5000}); // It moves to the last page.
            found.push(id);
        }
        return found.length;
    })()"""
    async with both(example, node) as (kv, ts):
        ours = Collection(kv, "a", indexes={"n": Index("n", type=int)})
        await ours.put_many({n: {"n": n} for n in range(1001)})
        await kv.put("a:1:photo", 1)
        await ts("void (globalThis.a = await Collection.open(kv, 'a', {n: {fields: ['n']}}))")
        assert await ts("[await a.count(), await a.count('n', range({end: 7}))]") == [1001, 7]
        for given in ("", "'n', range()"):
            assert await ts(ids.replace("...given", given)) == 1001
        many = "(await a.getMany(['2', 'z', '2'])).map((one) => one?.value.n)"
        assert await ts(many) == [2, None, 2]

        await ts("a.create('new', {n: 1}, {ttlMs: 900_000})")
        with pytest.raises(Thrown, match="CONFLICT"):
            await ts("a.create('new', {n: 2})")
        assert await ts("(await a.update('new', ({n}) => ({n: n + 1}))).value") == {"n": 2}
        assert await kv.ttl("a:new")
        assert await ts("a.update('absent', (old) => old)") is None

        await ts("(globalThis.codes = new Expiring(kv, 'code', {ttlMs: 900_000})).put('a', 7)")
        assert await ts("Promise.all(['a', 'a'].map(codes.getAndDelete, codes))") == [7, None]

        cache = Cache(kv, "c", ttl=900)
        await cache.set("a", 1)
        assert await ts(f"{CACHE}.getOrCompute('b', [], () => {CACHE}.clear().then(() => 2))") == 2
        assert await cache.get_many(["a", "b"]) == {}


@pytest.mark.parametrize("partitions", [1, 3])
async def test_a_later_namespace_with_the_same_name_is_refused(
    example: Path, node: SecuredNode, partitions: int
) -> None:
    async with (
        both(example, node, partitions=partitions) as (_, ts),
        node.store("administrator") as kv,
    ):
        await ts("kv.put('a', 1)")
        await kv.namespaces.drop("shop", keep_permissions=True)
        await kv.namespaces.create("shop", partitions=partitions)
        for call in ("put('a', 2)", "get('a')", "list()", "ping()", "put('a', 2)"):
            with pytest.raises(Thrown, match=r'NAMESPACE_NOT_FOUND.*"shop".*connect again'):
                await ts(f"kv.{call}")
        assert not await kv.namespace("shop").list()


async def test_writes_to_one_key_share_a_stream_with_partitions(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node, partitions=3) as (kv, ts):
        await ts(COUNTING)
        puts = "Promise.all(Array.from({length: 50}, (_, n) => kv.put(key, n)))"
        for key in "abcd":
            revisions = [int(one) for one in await ts(puts, key=key)]
            assert (revisions, await kv.get_value(key)) == (sorted(revisions), 49)
        assert await ts(f"(messages = 0, await {puts}, messages)", key="d") <= 2
        assert await ts("attempts.slice(-49).every(({isStreamed}) => isStreamed)")
