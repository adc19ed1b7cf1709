"""The arguments of all calls, conditional writes, and the callers of a cache in one process."""

import asyncio
import json
import os
import re
import subprocess
from pathlib import Path
from random import Random
from typing import Any

import pytest

from kvorum.patterns import Cache, SessionStore, batch_put
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import SecuredNode
from tests.support.typescript import Thrown, both

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

WARNINGS = "new Promise(setImmediate).then(() => warnings.splice(0))"
CACHE = "new Cache(kv, 'c', {ttlMs: 900_000})"


async def run(
    example: Path, node: SecuredNode, program: str, *words: str, seconds: float = DEADLINE_SECONDS
) -> str:
    """Run a program of this directory with the built package."""
    variables = {
        "KVORUM_TLS_CA": str(node.certificates.tls().ca),
        "KVORUM_TOKEN": node.tokens["administrator"],
    }
    target = f"localhost:{node.address.rpartition(':')[2]}"
    command = ["node", f"src/tests/{program}", "dist/index.js", target, *words]
    return await asyncio.to_thread(
        subprocess.check_output,
        command,
        cwd=example,
        env=os.environ | variables,
        text=True,
        timeout=seconds,
    )


WORKING = {
    ("Kvorum.open", "options.timeoutMs"): ["Infinity", "0.5"],
    ("Kvorum.open", "options.tls"): ["null", "true"],
    ("Kvorum.get", "options"): ["null"],
    ("Kvorum.list", "options.cursor"): ["null"],
    ("Kvorum.txn with a put", "put.ttlMs"): ["null", "7", '"100000"'],
    ("batchDelete", "keys"): ["null", '"word"'],
    ("Collection.put", "revision"): ["7", '"100000"'],
    ("Counter.add", "amount"): ["7"],
    ("page", "options.size"): ["null", "NaN", '"100000"', '"word"'],
}
"""Values against the declared types that programs can pass, and that must not be refused."""

CRASH = "Cannot (read prop|destructure|use .in.)|(?<!map )is not a function|is not iterable"
"""The errors of a call that has used an argument without checking it."""


async def test_every_call_checks_its_arguments(example: Path, node: SecuredNode) -> None:
    outcomes = json.loads(await run(example, node, "wrong-arguments.js", seconds=800))

    def is_right(one: dict[str, Any]) -> bool:
        error, name, value = one.get("error"), one["name"], one["value"]
        if value == "valid" or value in WORKING.get((one["call"], name), ()):
            return error is None
        if value == "{ odd: 1 }" and name in ("options", "bounds", "transaction", "put"):
            return bool(error == "TypeError")
        return not error or not re.search(CRASH, one["message"])

    wrong = [one for one in outcomes if one["warnings"] or not is_right(one)]
    assert not wrong, "\n".join(map(str, wrong))


async def test_further_arguments_do_what_they_say(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        cache = Cache(kv, "c", ttl=900)
        tags = [str(number) for number in range(1100)]
        await cache.set_many({"0": 1, "1099": 1, "other": 1}, tags=lambda key: [key])
        await ts(f"{CACHE}.invalidate(...tags)", tags=tags)
        assert await cache.get_many(["0", "1099", "other"]) == {"other": 1}

        long = "new Cache(kv, 'c', {ttlMs: 1000, maxTtlMs: 200_000_000})"
        for seconds in (600, 200_000):
            await ts(f"{long}.set('a', 1, ['new{seconds}'], {{ttlMs: {seconds}_000}})")
            assert seconds - 300 < (await kv.ttl("cache:c:e:a") or 0) <= seconds
            assert await cache.get("a") == 1

        sessions, theirs = SessionStore(kv, ttl=900), "new SessionStore(kv, {ttlMs: 900_000})"
        token, kept = await sessions.create("ann")
        for keep in (kept.id, token):
            await sessions.create("ann")
            assert await ts(f"{theirs}.destroyAll('ann', {{keep}})", keep=keep) == 1
            assert [one.id for one in await sessions.of_user("ann")] == [kept.id]

        await batch_put(kv, {f"row:{number}": number for number in range(30)})
        for size, count in {"NaN": 20, "null": 20, "''": 20, "'5'": 5, "0": 1, "1e9": 30}.items():
            assert await ts(f"(await page(kv, 'row:', {{size: {size}}})).entries.length") == count
        assert await ts(WARNINGS) == []


async def test_one_of_two_concurrent_logins_remains(example: Path, node: SecuredNode) -> None:
    theirs = "new SessionStore(kv, {ttlMs: 900_000})"
    login = f"{theirs}.destroyAll(user, {{keep}})"
    async with both(example, node) as (kv, ts):
        ours = SessionStore(kv, ttl=900)
        for user in map(str, range(5)):
            ids = [(await ours.create(user))[1].id for _ in range(2)]
            results = await asyncio.gather(*(ts(login, user=user, keep=one) for one in ids))
            assert [one.id for one in await ours.of_user(user)] == [ids[results.index(1)]]

        # Each language respects the mark of the other one.
        ended, kept = [(await ours.create("ann"))[1].id for _ in range(2)]
        await ours.destroy_all("ann", keep=kept)
        assert await ts(login, user="ann", keep=ended) == 0
        last = (await ours.create("ann"))[1].id
        assert await ts(login, user="ann", keep=last) == 1
        assert await ours.destroy_all("ann", keep=kept) == 0
        assert [one.id for one in await ours.of_user("ann")] == [last]


async def test_a_full_store_ends_the_other_sessions(example: Path, node: SecuredNode) -> None:
    async with both(example, node, quota=100_000) as (kv, ts):
        ours = SessionStore(kv, ttl=900)
        _, kept = [(await ours.create("ann"))[1].id for _ in range(2)]
        await kv.put("ballast", Random(1).randbytes(900_000), type="bytes")
        call = "new SessionStore(kv, {ttlMs: 900_000}).destroyAll('ann', {keep})"
        assert await ts(call, keep=kept) == 1


async def test_the_index_of_map_is_no_argument(example: Path, node: SecuredNode) -> None:
    each = """(object, name, all) => {
        const calls = [];
        all.forEach((...given) => calls.push(object[name](...given)));
        return Promise.all(calls);
    }"""
    limiter = "new RateLimiter(kv, 'a', {limit: 5, windowMs: 900_000})"
    async with both(example, node) as (kv, ts):
        await ts(f"void (globalThis.each = {each})")
        for tags in ("['a', 'b']", "new Set('ab')", "new Map([['x', 'a'], ['y', 'b']])"):
            await ts(f"each({CACHE}, 'invalidate', {tags})")
            assert [one.key for one in await kv.list("cache:")] == ["cache:c:t:a", "cache:c:t:b"]
            await ts(f"each(kv, 'delete', {tags})")
        checked = await ts(f"each({limiter}, 'check', ['a', 'b', 'c'])")
        assert [one["remaining"] for one in checked] == [4, 4, 4]
        assert await ts(f"await {CACHE}.set('a', 0, ['a']) && {CACHE}.get('a')") == 0
        assert await ts(WARNINGS) == []


@pytest.mark.parametrize("partitions", [1, 4])
async def test_conditions_and_scan(example: Path, node: SecuredNode, partitions: int) -> None:
    async with both(example, node, partitions=partitions) as (kv, ts):
        attempts = (ts("kv.put('a', n, {ifAbsent: true})", n=n) for n in range(10))
        [(winner, first)] = [one for one in enumerate(await asyncio.gather(*attempts)) if one[1]]
        assert await kv.get_value("a") == winner
        swap = "kv.put('a', 'b', {ifRevision, ttlMs: 900_000})"
        second = await ts(swap, ifRevision=first)
        assert await kv.ttl("a")
        assert [await ts(swap, ifRevision=old) for old in (first, 0)] == [None, None]
        delete = "kv.delete('a', {ifRevision: BigInt(revision)})"
        deleted = [await ts(delete, revision=one) for one in (first, 0, second, second, 0)]
        assert deleted == [False, False, True, False, False]
        assert await ts(swap, ifRevision=0)
        for options in ("ifRevision: null", "ifRevision: ''", "ifAbsent: true, ifRevision: 1n"):
            with pytest.raises(Thrown, match=r"TypeError.*ifRevision"):
                await ts(f"kv.put('a', 1, {{{options}}})")

        rows = {f"{{row}}:{number:04}": number for number in range(2001)}
        await batch_put(kv, rows)
        scan = """(async (found = []) => {
            for await (const { value } of kv.scan({prefix: '{row}:', reverse})) found.push(value);
            return found;
        })()"""
        assert await ts(scan, reverse=False) == list(range(2001))
        assert await ts(scan, reverse=True) == list(range(2000, -1, -1))


@pytest.mark.parametrize(
    "scenario",
    [
        *("copies", "error", "wait", "invalidation", "late_answer", "deletion"),
        *("endless_computation", "hit", "generated", "abort", "recursion", "fake_timers"),
        *("visitors_leave", "signal_in_context", "timeouts", "failing_query", "failing_store"),
        *("simultaneous_visitors", "circuit_breaker"),
        *("slow_computation", "equal_hits", "aborted_requests"),
    ],
)
async def test_the_callers_of_a_cache(example: Path, node: SecuredNode, scenario: str) -> None:
    await run(example, node, "cache-callers.js", scenario)


async def test_a_cache_inherits_tags_from_another_namespace(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node):
        await run(example, node, "cache-callers.js", "other_namespace")


async def test_classes_are_recognized_between_bundles(example: Path, node: SecuredNode) -> None:
    await run(example, node, "bundles.js")
