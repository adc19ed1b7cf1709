"""The local copy of the feature flags in TypeScript."""

import asyncio
import json
from pathlib import Path

import pytest

import kvorum
from kvorum._tools.local_cluster.cluster import LocalCluster
from kvorum.patterns import FeatureFlags
from tests.support.cluster import lasting_nodes as shared
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import SecuredNode
from tests.support.typescript import Thrown, TypeScript, both, connected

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
            "flags.isEnabled('half', {id: 7}, false)": "as userId",
            "flags.isEnabled('half', {userId: {id: 7}}, false)": "the ID of the user",
            "flags.set('a', {enabled: true})": "off for all users",
            "setFlag(kv, 'a', {variants: {a: 1}})": "off for all users",
            "setFlag(kv, 'a', true)": "TypeError",
        }.items():
            with pytest.raises(Thrown, match=error):
                await ts(call)


async def test_a_copy_is_loaded_again_if_its_history_is_gone(
    example: Path, node: SecuredNode
) -> None:
    """The flags need two pages, and are in a partition."""
    async with both(example, node, partitions=2) as (kv, ts):
        await ts("setFlag(kv, 'z', {percentage: 100}, '{flag}')")
        await ts("""batchPut(kv, await kv.get('{flag}:z').then((flag) =>
            [...Array(1000).keys()].map((n) => [`{flag}:${n}`, flag])))""")
        await ts("""void (kv.watch = function (options) {
            delete this.watch;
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
