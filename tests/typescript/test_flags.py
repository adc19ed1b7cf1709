"""The local copy of the feature flags in TypeScript."""

import asyncio
import json
import random
from itertools import product
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import FeatureFlags
from tests.support.client.outages import unreachable_target
from tests.support.cluster import lasting_nodes as shared
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import SecuredNode
from tests.support.typescript import Thrown, TypeScript, both, connected
from tests.support.typescript_calls import run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

lasting_nodes = shared.lasting_nodes
three_nodes = shared.three_nodes

OPEN = "void (globalThis.flags = await FeatureFlags.open(kv))"


async def until(ts: TypeScript, condition: str) -> None:
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not await ts(condition):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.02)


async def test_both_copies_decide_alike(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts), FeatureFlags(kv) as ours:
        await ours.set("half", percentage=50, variants={"a": [1], "b": [2]})
        await kv.put("flag:broken", 1)
        await ts(OPEN)
        assert await ts("flags === await FeatureFlags.open(kv)")
        await ours.set("some", where={"user_id": [3, "4"], "plan": ["pro"]})
        await until(ts, "flags.isEnabled('some', {userId: 3, plan: 'pro'}, false)")
        for name in ("half", "some", "broken", "unknown"):
            contexts = [{"user_id": user, "plan": "pro"} for user in (*range(9), "3", None)]
            theirs = json.dumps(contexts).replace("user_id", "userId")
            for call, expected in {
                "isEnabled(name, one, true)": [
                    ours.is_enabled(name, one, default=True) for one in contexts
                ],
                "value(name, one, [0])": [ours.value(name, one, [0]) for one in contexts],
            }.items():
                assert await ts(f"{theirs}.map((one) => flags.{call})", name=name) == expected

        assert await ts("(await flags.turnOff('half'), flags.value('half', {userId: 1}, 0))") == 0
        stored = await ours.get("half")
        assert stored is not None
        assert (stored.enabled, stored.percentage, len(stored.variants)) == (False, 50, 2)
        await ts("flags.turnOn('half')")
        assert await ours.get("half") == stored.replace(enabled=True)
        await ours.turn_off("switch")
        await ts("(await flags.turnOff('switch'), flags.turnOn('switch'))")
        assert await ts("flags.isEnabled('switch')") is True
        await ts("(await flags.turnOff('kill'), flags.turnOff('beta'))")
        await ours.turn_on("kill")
        await ours.add_users("beta", [7])
        await ts("flags.turnOn('beta')")
        assert await ts("[7, 8].map((userId) => flags.isEnabled('beta', {userId}))") == [
            True,
            False,
        ]
        assert await ts("(await flags.turnOn('new'), flags.isEnabled('new'))") is True
        await ours.delete("new")
        await until(ts, "!flags.isEnabled('new', {}, false)")
        assert (
            await ts("[await flags.delete('some'), flags.isEnabled('some', {}, true)]")
            == [True] * 2
        )

        await ts("flags.set('half', {percentage: 50})")
        for call, error in {
            "flags.isEnabled('unknown')": "UNKNOWN_FLAG",
            "flags.isEnabled('broken')": "not a feature flag",
            "flags.isEnabled('half', 'ann', false)": "a context such as",
            "flags.isEnabled('half', {id: 7})": "as userId",
            "(await flags.set('a', {percentage: 0}), flags.turnOn('a'))": "off for all users",
            "flags.isEnabled('half', {userId: {id: 7}}, false)": "the ID of the user",
            "flags.set('a', {enabled: true})": "off for all users",
            "setFlag(kv, 'a', {variants: {a: 1}})": "off for all users",
            "setFlag(kv, 'a', true)": "TypeError",
        }.items():
            with pytest.raises(Thrown, match=error):
                await ts(call)


async def test_each_context_gets_the_same_answer_or_refusal(
    example: Path, node: SecuredNode
) -> None:
    def answer(name: str, context: Any, default: bool | None) -> bool | str:
        try:
            return ours.is_enabled(name, context, default=default)
        except kvorum.InvalidArgument, kvorum.UnknownFlag:
            return "refused"

    chance, big = random.Random(7), 2**60 + 1
    names = ["user_id", "userId", "team", "id", "_uid"]
    scalars: list[Any] = [42, "42", "042", 1, True, False, None, 0, "", "ann", 1.5, "1.5", str(big)]
    values = [*scalars, "\udc80x", [42, "a"], [[42]], {"a": 1}]
    contexts = [
        {name: chance.choice(values) for name in chance.sample(names, chance.randrange(4))}
        for _ in range(400)
    ]
    flags = [f"f{number}" for number in range(30)]
    async with both(example, node) as (kv, ts), FeatureFlags(kv) as ours:
        for name in flags:
            await ours.set(
                name,
                percentage=chance.choice([0, 0, 50]),
                users=chance.choice([[], [], [42, big]]),
                where={
                    attribute: chance.sample([*scalars, big, 1.0], 5)
                    for attribute in chance.sample(names, chance.randrange(3))
                },
            )
        await ts(OPEN)
        await ts("void process.removeAllListeners('warning')")
        await ts(f"void (globalThis.contexts = {json.dumps(contexts)})")
        seen = set[bool | str]()
        for name, default in product([*flags, "unknown"], (None, True)):
            expected = [answer(name, context, default) for context in contexts]
            check = f"flags.isEnabled('{name}', one{', true' if default else ''})"
            body = f"try {{ return {check} }} catch {{ return 'refused' }}"
            assert await ts(f"contexts.map((one) => {{ {body} }})") == expected, await ours.get(
                name
            )
            seen.update(expected)
        assert seen == {True, False, "refused"}


async def test_flags_keep_no_program_running(example: Path, node: SecuredNode) -> None:
    """The program ends while its watch is open, although it has awaited another watch."""
    opening = 'const { FeatureFlags } = await import("./dist/index.js");'
    program = """
        const kv = Kvorum.open(), flags = await FeatureFlags.open(kv);
        const watch = await kv.watch({ key: "later", progressIntervalMs: 100 }).begin();
        await kv.put("flag:sale", { enabled: true, percentage: 100, salt: null, users: [],
            where: {}, variants: {}, weights: {}, description: "" });
        while (!flags.isEnabled("sale", {}, false)) await kv.get("a");
        let messages = 0;
        for await (const _ of watch.revisions({ progress: true })) if (++messages > 3) break;
        console.log(flags.isEnabled("sale"));
    """
    access = {"KVORUM_TLS_CA": str(node.certificates.tls().ca)}
    access |= {"KVORUM_TARGET": node.address, "KVORUM_TOKEN": node.tokens["administrator"]}
    assert await run(example, opening + program, **access) == "true\n"
    program = """
        process.removeAllListeners("warning");
        const flags = await FeatureFlags.open(Kvorum.open({ timeoutMs: 200 }));
        console.log(flags.isEnabled("sale", {}, false));
    """
    with unreachable_target() as target:
        assert await run(example, opening + program, KVORUM_TARGET=target) == "false\n"


async def test_the_copy_lives_as_long_as_its_client(example: Path, node: SecuredNode) -> None:
    program = """
        const { FeatureFlags } = await import("./dist/index.js");
        const { setTimeout: sleep } = await import("node:timers/promises");
        (await import("node:v8")).setFlagsFromString("--expose-gc");
        const gc = (await import("node:vm")).runInNewContext("gc");
        const open = async (kv) => [new WeakRef(await FeatureFlags.open(kv)), kv.closing];
        const kept = Kvorum.open(), [flags] = await open(kept);
        const [, closing] = await open(Kvorum.open());
        while (!closing.aborted) gc(), await sleep(10);
        console.log(flags.deref() === await FeatureFlags.open(kept));
    """
    access = {"KVORUM_TLS_CA": str(node.certificates.tls().ca)}
    access |= {"KVORUM_TARGET": node.address, "KVORUM_TOKEN": node.tokens["administrator"]}
    assert await run(example, program, **access) == "true\n"


async def test_a_value_fails_only_the_rule_that_cannot_compare_it(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (_, ts):
        await ts(OPEN)
        await ts("flags.set('all', {percentage: 100, users: ['ann'], where: {groups: ['a', 7]}})")
        await ts("flags.set('group', {where: {groups: ['a', 7]}})")
        for groups, matches in {
            "new Set('a')": True,
            "Int32Array.of(7)": True,
            "{*[Symbol.iterator]() { yield 'a'; }}": True,
            "new Map([['a', false]])": False,
            "Buffer.of(7)": False,
        }.items():
            check = f"flags.isEnabled(name, {{uid: 1, groups: {groups}}})"
            assert await ts(f"['all', 'group'].map((name) => {check})") == [True, matches], groups
        await ts("flags.set('plan', {where: {groups: ['a'], plan: ['pro']}})")
        for groups in (
            "{[Symbol.iterator]() { throw new Error('not loaded'); }}",
            "['a'].values()",
            "{*[Symbol.iterator]() { yield {name: 'a'}; }}",
        ):
            check = f"flags.isEnabled(name, {{groups: {groups}}}, name !== 'all')"
            checks = f"['all', 'plan', 'group'].map((name) => {check})"
            assert await ts(checks) == [True, False, True], groups


async def test_a_copy_is_loaded_again_if_its_history_is_gone(
    example: Path, node: SecuredNode
) -> None:
    """The flags need two pages, and are in a partition."""
    async with both(example, node, partitions=2) as (kv, ts):
        await ts("setFlag(kv, 'z', {percentage: 100}, '{flag}')")
        await ts("""batchPut(kv, await kv.get('{flag}:z').then((flag) =>
            [...Array(1000).keys()].map((n) => [`{flag}:${n}`, flag])))""")
        await ts("void (globalThis.original = kv.watchInBackground)")
        await ts("""void (kv.constructor.prototype.watchInBackground = function (options) {
            kv.constructor.prototype.watchInBackground = original;
            const revisions = async function* () {
                await new Promise((resolve) => (globalThis.resume = resolve));
                yield* kv.watch(options).revisions();
            };
            return {revisions};
        })""")
        await ts("void (globalThis.flags = await FeatureFlags.open(kv, '{flag}'))")
        assert await ts("flags.isEnabled('z')") is True
        await kv.delete("{flag}:z")
        await kv.partition("{flag}").compact(await kv.put("{flag}other", 1))
        await ts("resume()")
        await until(ts, "!flags.isEnabled('z', {}, false)")


@pytest.mark.cluster
async def test_checks_answer_in_an_outage(example: Path, three_nodes: LocalCluster) -> None:
    options = {"target": three_nodes.target, "opening": "open"}
    async with (
        kvorum.open(three_nodes.target, timeout=DEADLINE_SECONDS) as kv,
        connected(example, **options) as early,
        connected(example, **options, timeoutMs=2000) as late,
    ):
        await FeatureFlags(kv).turn_on("a")
        await early(OPEN)
        three_nodes.kill_all()
        await late(OPEN)
        check = "flags.isEnabled('a', {}, false)"
        assert (await early(check), await late(f"[{check}, flags.isStale]")) == (
            True,
            [False, True],
        )
        await three_nodes.up()
        await until(late, check)
        await FeatureFlags(kv).turn_off("a")
        for ts in (early, late):
            await until(ts, f"!{check}")


async def test_a_context_can_be_the_model_of_a_database(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (_, ts):
        await ts(OPEN)
        await ts("flags.set('some', {users: ['ann'], where: {team: [42]}})")
        for context in (
            "{team: 42n}",
            "new (class { #team = 42; get team() { return this.#team; } })()",
            "new (class { get userId() { return 'ann'; } })()",
        ):
            assert await ts(f"flags.isEnabled('some', {context})") is True, context
        assert await ts("flags.isEnabled('some', {team: 43n})") is False
