"""Calls from plain JavaScript, and with values from requests, are right or complain."""

from pathlib import Path
from typing import Any

import pytest

from kvorum.patterns import Counter, FeatureFlags
from tests.support.node.secured import SecuredNode
from tests.support.typescript import USERS, Thrown, both

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

WARNINGS = "new Promise(setImmediate).then(() => warnings.splice(0))"


async def test_json_cannot_forge_a_range(example: Path, node: SecuredNode) -> None:
    value: Any
    async with both(example, node) as (_, ts):
        await ts(f"(globalThis.users = {USERS}).put('1', {{email: 'ann', floor: 1}})")
        assert await ts("(await users.getBy('email', 'ann')).id") == "1"
        for value in ("", "a", [], [""], 0, True):
            assert await ts("await users.getBy('email', value) === undefined", value=value)
        for value in ({}, {"prefix": "a"}, [{}], None):
            for call in ("getBy('email', value)", "findBy('place', value)"):
                with pytest.raises(Thrown, match=r"TypeError: .*expected"):
                    await ts(f"users.{call}", value=value)

        count = "(await users.find('email', {})).entries.length".format
        assert [await ts(count("range({prefix})"), prefix=prefix) for prefix in "ab"] == [1, 0]
        with pytest.raises(Thrown, match="use range"):
            await ts(count("JSON.parse(JSON.stringify(range()))"))


async def test_flags_accept_each_kind_of_id(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts), FeatureFlags(kv) as ours:
        for rule in ("percentage: 0", "users: ['a']", "where: {a: [1]}", "enabled: undefined"):
            await ts(f"setFlag(kv, 'a', {{enabled: true, {rule}}})")
        await ours.set("half", percentage=50, users=list("01234"))
        await ts("globalThis.flag = await readFlag(kv, 'half')")
        expected = [ours.is_enabled("half", {"user_id": n}) for n in range(30)]
        for user in ("n", "BigInt(n)", "{toString: () => `${n}`}"):
            decide = f"[...Array(30).keys()].map((n) => evaluate(flag, {user}).enabled)"
            assert await ts(decide) == expected
        with pytest.raises(Thrown, match="the ID of the user"):
            await ts("evaluate(flag, {userId: 'ann'})")


async def test_a_batch_changes_the_keys_that_it_names(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        await ts("batchPut(kv, [['a', 0], ['ab', 1], ['a', 2]])")
        await ts("batchPut(kv, new Map([['b', 3], ['c', 4]]).entries())")
        for keys in ("'ab'", "new Set(['c'])", "undefined"):
            await ts(f"batchDelete(kv, {keys})")
        assert {one.key: one.value for one in await kv.list()} == {"a": 2, "b": 3}


async def test_types_of_values_are_those_of_python(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        await ts("[await kv.put('a', 'é'), await kv.put('b', '', {type: 'text'})]")
        texts = [one.value for one in await kv.list(type="text")]
        read = "Promise.all([...keys].map((key) => kv.get(key, type)))"
        for given in ("text", {"type": "text"}):
            assert await ts(read, keys="abz", type=given) == [*texts, None] == ['"é"', "", None]
        for given in ("json", {"type": "json"}):
            assert await ts(read, keys="az", type=given) == ["é", None]
        assert await ts("Promise.all(['a'].map(kv.get, kv))") == ["é"]
        await kv.put("c", b"\xff", type="bytes")
        with pytest.raises(Thrown, match="not UTF-8"):
            await ts("kv.get('c', 'text')")


async def test_pages_and_counts_become_json(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        await ts(f"(globalThis.users = {USERS}).put('1', {{email: 'ann', floor: 1}})")
        [stored] = await kv.list("{user}:")
        revision = "JSON.parse(JSON.stringify(found)).entries[0].revision"
        for page in ("kv.list({prefix: '{user}:'})", "users.findBy('email', 'ann')"):
            await ts(f"globalThis.found = await {page}")
            assert await ts(revision) == str(stored.revision)
            types = await ts("Object.values(found.entries[0]).map((one) => typeof one)")
            assert types == ["string", "object", "bigint"]
        put = f"users.put('1', found.entries[0].value, {revision})"
        assert [await ts(put), await ts(put)] == [True, False]
        await ts("void (BigInt.prototype.toJSON = function () { return Number(this) })")
        assert await ts(revision) == stored.revision

        counter = "await new Counter(kv, 'a')"
        assert await ts(f"[{counter}.addNumber(2), {counter}.getNumber()].map((n) => n + 1)") == [
            3,
            3,
        ]
        with pytest.raises(Thrown, match="OUT_OF_BOUNDS"):
            await ts(f"{counter}.addNumber(-3, {{min: 0}})")
        await Counter(kv, "a").add(2**53)
        with pytest.raises(Thrown, match="beyond"):
            await ts(f"{counter}.getNumber()")


async def test_a_point_in_time_is_no_duration(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (_, ts):
        for call in "kv.put('k', 1, {ttlMs: at})", "kv.touch('k', at)":
            with pytest.raises(Thrown, match=r"RangeError: .*ttlMs.* is a Unix time"):
                await ts(f"((at) => {call})(Date.now() + 600_000)")
        # The Unix time in seconds is an ordinary duration in milliseconds: about three weeks.
        for duration in "Math.round(Date.now() / 1000)", "57 * 365 * 86_400_000":
            assert await ts(f"await kv.put('k', 1, {{ttlMs: {duration}}}) > 0n")


async def test_an_unclear_target_is_refused(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (_, ts):
        for target in '"kvorum://localhost:1"', "'localhost:1'", "data/shop", "./data", "~/shop":
            with pytest.raises(Thrown, match="the target must have the form"):
                await ts("void kv.constructor.open({target})", target=target)
