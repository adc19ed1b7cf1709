"""The client in TypeScript applies overlapping writes to one key in the order of their calls."""

import asyncio
import random
from pathlib import Path

import pytest

from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.cluster import lasting_nodes as shared
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import SecuredNode
from tests.support.seeds import seeds
from tests.support.typescript import TypeScript, both, connected
from tests.support.typescript_calls import COUNTING, until_streaming
from tools.support.port_forwards import forwarding

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

lasting_nodes = shared.lasting_nodes
three_nodes = shared.three_nodes

ROUND = "(await import('./overlapping-writes.js')).round(kv, seed)"

HOLDING = """(async () => {
    const { Channel } = await import("../transport/channel.js"), { attempt } = Channel.prototype;
    const held = new Promise((resolve) => (globalThis.release = resolve));
    Channel.prototype.attempt = async function (method, route, ms) {
        if (route.bytes.length > 1e5) await held;
        return attempt.call(this, method, route, ms);
    };
})()"""
"""Large values are on their way until `release` is called."""


async def rounds(ts: TypeScript, chance: random.Random, count: int) -> None:
    for _ in range(count):
        await ts(ROUND, seed=chance.getrandbits(32))


@seeds(1)
@pytest.mark.cluster
async def test_generated_writes_through_a_follower(
    example: Path, three_nodes: LocalCluster, seed: int
) -> None:
    leader = await three_nodes.leader()
    follower = next(node.address for node in three_nodes.nodes if node.name != leader)
    async with forwarding(follower) as service, connected(example, addresses=[service]) as ts:
        await ts("void (kv.connection.nodes.dialer.isReachable = async () => false)")
        await ts("void kv.connection.nodes.members.forEach((channel) => channel.disconnect())")
        await ts("void (kv.connection.nodes.current = kv.connection.nodes.given[0])")
        await ts(COUNTING)
        await rounds(ts, random.Random(seed), 4)
        assert set(await ts("attempts.map(({address}) => address)")) == {service}


@seeds(1)
@pytest.mark.cluster
async def test_generated_writes_through_the_leader_and_failovers(
    example: Path, three_nodes: LocalCluster, seed: int
) -> None:
    chance, cluster = random.Random(seed), three_nodes
    async with connected(example, target=cluster.target) as ts:
        await ts(COUNTING)
        await rounds(ts, chance, 4)
        for is_frozen in (False, True):
            leader = await until_streaming(ts, cluster)
            await ts("void (attempts.length = 0)")
            writing = asyncio.create_task(rounds(ts, chance, 4))
            async with asyncio.timeout(DEADLINE_SECONDS):
                while await ts("attempts.length") < 5:
                    pass
            (cluster.pause if is_frozen else cluster.kill)(leader)
            await writing
            if is_frozen:
                cluster.resume(leader)
            else:
                await cluster.restart(leader)


async def test_other_keys_do_not_wait_for_a_large_value(example: Path, node: SecuredNode) -> None:
    """More writes wait for the large value than a client sends at a time."""
    async with both(example, node) as (kv, ts):
        await ts(HOLDING)
        await ts("""void (globalThis.writes = Promise.all([
            kv.put('page', 'x'.repeat(2e5)),
            ...Array.from({length: 200}, (_, n) => kv.put('page', n)),
        ]))""")
        assert await ts(
            "(await kv.put('other', 1), [await kv.get('other'), await kv.get('page')])"
        ) == [1, None]
        revisions = [int(one) for one in await ts("(release(), writes)")]
        assert (revisions, await kv.get_value("page")) == (sorted(revisions), 199)
        assert await ts("kv.space.order.newest.size") == 0


async def test_writes_that_wait_for_the_deletion_of_a_range_have_no_number(
    example: Path, node: SecuredNode
) -> None:
    """With 65,536 open numbers, the cluster would refuse the writes to other keys."""
    async with both(example, node) as (_, ts):
        await ts(HOLDING)
        await ts("""void (globalThis.writes = Promise.all([
            kv.txn({operations: [
                {deleteRange: {range: {start: Buffer.from('a:'), end: Buffer.from('a;')}}},
                {put: {key: Buffer.from('page'), value: Buffer.alloc(2e5)}},
            ]}),
            ...Array.from({length: 200}, (_, n) => kv.put(`a:${n}`, n)),
        ]))""")
        assert await ts("(await kv.put('other', 1), kv.space.pending.size)") == 1
        assert await ts("(release(), await writes, kv.deletePrefix('a:'))") == 200


async def test_small_writes_to_one_key_share_a_message(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        await ts(COUNTING)
        await until_streaming(ts)
        puts = "Promise.all(Array.from({length: 50}, (_, n) => kv.put('key', n)))"
        assert await ts(f"(messages = 0, await {puts}, messages)") == 1
        assert await kv.get_value("key") == 49


async def test_additions_beyond_the_bounds_share_a_message(
    example: Path, node: SecuredNode
) -> None:
    """A stock that is sold out refuses each addition, and gets many of them."""
    async with both(example, node) as (_, ts):
        await ts(COUNTING)
        await until_streaming(ts)
        outcome = await ts("""(async () => {
            const add = {key: Buffer.from("stock"), amount: -1n, min: 0n};
            const take = () => kv.txn({operations: [{add}]}).catch((error) => error.reason);
            await take();
            messages = 0;
            return [...new Set(await Promise.all(Array.from({length: 50}, take))), messages];
        })()""")
        assert outcome == ["OUT_OF_BOUNDS", 1]


async def test_unary_writes_overlap_only_with_the_same_effect_on_their_common_keys(
    example: Path, node: SecuredNode
) -> None:
    """With partitions, a write has an RPC of its own, unless it follows another one."""
    async with both(example, node, partitions=2) as (_, ts):
        overlaps = await ts("""(async () => {
            const { Channel } = await import("../transport/channel.js");
            const { attempt } = Channel.prototype;
            let [open, most] = [0, 0];
            Channel.prototype.attempt = function (...given) {
                if (given[1].stream) return attempt.apply(this, given);
                most = Math.max(most, ++open);
                return attempt.apply(this, given).finally(() => open--);
            };
            const put = (key, n) => ({put: {key: Buffer.from(`{a}${key}`), value: Buffer.of(n)}});
            const add = {add: {key: Buffer.from("{a}count"), amount: 1n}};
            const checks = [{key: add.add.key, exists: false}];
            const txn = (...operations) => kv.txn({operations});
            const cache = new Cache(kv, "{a}", {ttlMs: 60_000}), overlaps = {};
            await txn(add);
            for (const [name, write] of Object.entries({
                counter: (n) => txn(put(n, n), add),
                tag: () => cache.invalidate("tag"),
                values: (n) => txn(put("key", n), add),
                both: (n) => kv.txn({checks, operations: [put("k", 0)], otherwise: [put("k", n)]}),
                deletions: () => kv.delete("key"),
            })) {
                most = 0;
                await Promise.all([1, 2, 3, 4, 5].map(write));
                overlaps[name] = most;
            }
            return overlaps;
        })()""")
    assert overlaps == {"counter": 5, "tag": 5, "values": 1, "both": 1, "deletions": 1}


async def test_a_waiting_write_does_not_wait_for_the_timeouts_of_later_calls(
    example: Path, node: SecuredNode
) -> None:
    """Reads take all places while the second put waits, and do not end before it has failed."""
    tls, token = {"ca": node.certificates.tls().ca}, node.tokens["administrator"]
    async with connected(example, addresses=[node.address], tls=tls, token=token) as ts:
        outcomes = await ts("""(async () => {
            const { Channel } = await import("../transport/channel.js"), answers = [];
            const turn = () => new Promise((resolve) => setImmediate(resolve));
            const succeed = (answer) => answer({response: {result: {revision: 1n}}});
            await kv.put("key", 0);
            kv.connection.timeoutMs = 1000;
            Channel.prototype.attempt = () => new Promise((resolve) => answers.push(resolve));
            const writes = [1, 2].map((n) => kv.put("key", `${n}`.repeat(1e5)));
            await turn();
            kv.connection.timeoutMs = 3_600_000;
            const reads = Array.from({length: 100}, () => kv.get("other"));
            await turn();
            succeed(answers.shift());
            const [first, second] = await Promise.allSettled(writes);
            const places = answers.length;
            for (; answers.length; await turn()) succeed(answers.shift());
            await Promise.all(reads);
            return [first.status, second.reason.reason, places, kv.connection.calls.running];
        })()""")
    assert outcomes == ["fulfilled", "RESOURCE_EXHAUSTED", 64, 0]


@pytest.mark.parametrize("reason", ["UNAVAILABLE", "DEADLINE_EXCEEDED"])
async def test_a_waiting_write_gets_the_error_of_an_outage(
    example: Path, node: SecuredNode, reason: str
) -> None:
    """The only attempt of the first put fails when the time of both puts is over."""
    async with both(example, node) as (_, ts):
        program = """(async () => {
            const { Channel } = await import("../transport/channel.js");
            const { serviceError } = await import("../base/errors.js");
            const { status } = (await import("@grpc/grpc-js")).default;
            const failure = serviceError(status[reason], "an outage");
            await kv.put("key", 0);
            kv.connection.timeoutMs = 1000;
            Channel.prototype.attempt = () =>
                new Promise((resolve) => setTimeout(resolve, 1100, {failure}));
            const writes = [1, 2].map((n) => kv.put("key", `${n}`.repeat(1e5)));
            const errors = await Promise.all(writes.map((write) => write.catch((error) => error)));
            return errors.map((error) => [error.reason, error.mayBeApplied]);
        })()"""
        assert await ts(program, reason=reason) == [[reason, True], [reason, False]]


async def test_a_write_behind_a_retried_one_has_its_whole_timeout(
    example: Path, node: SecuredNode
) -> None:
    """The clock of the client jumps to nine tenths of the timeout during the retry."""
    async with both(example, node) as (kv, ts):
        await ts("""(async () => {
            const { Channel } = await import("../transport/channel.js");
            const { attempt } = Channel.prototype;
            const { serviceError } = await import("../base/errors.js");
            const { performance: clock } = await import("../base/timers.js");
            const now = clock.now.bind(clock);
            await kv.put("key", 0);
            kv.connection.timeoutMs = 1_000_000;
            Channel.prototype.attempt = async () => {
                Channel.prototype.attempt = async function (...given) {
                    Channel.prototype.attempt = attempt;
                    const outcome = await attempt.apply(this, given);
                    clock.now = () => now() + 900_000;
                    return outcome;
                };
                return {failure: serviceError(14, "an outage")};
            };
            await Promise.all([kv.put("key", "x".repeat(1e5)), kv.put("key", 2)]);
        })()""")
        assert await kv.get_value("key") == 2


async def test_a_write_without_a_timeout_waits_for_its_turn(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (kv, ts):
        await ts("void (kv.connection.timeoutMs = Infinity)")
        await ts("Promise.all([kv.put('key', 'x'.repeat(1e5)), kv.put('key', 2)])")
        assert await kv.get_value("key") == 2


async def test_the_order_holds_if_the_cluster_has_forgotten_the_client(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (_, ts):
        await ts("(await kv.put('key', 1), kv.space.clientId = Promise.resolve(7n))")
        writes = "Promise.all([kv.put('key', 'x'.repeat(1e5)), kv.delete('key')])"
        assert await ts(f"[(await {writes})[1], await kv.get('key')]") == [True, None]


async def test_a_touch_does_not_overtake_a_retried_write(example: Path, node: SecuredNode) -> None:
    """With partitions, the earlier write has an RPC of its own. Its first attempt is lost."""
    async with both(example, node, partitions=2) as (kv, ts):
        await ts("kv.put('a', 0)")
        for key, earlier in [("a", "kv.touch(key, 1e6)"), ("b", "kv.atomic().add(key).commit()")]:
            program = """(async () => {
                const { Channel } = await import("../transport/channel.js");
                const { attempt } = Channel.prototype;
                const failure = (await import("../base/errors.js")).serviceError(14, "an outage");
                Channel.prototype.attempt = () => {
                    Channel.prototype.attempt = attempt;
                    return new Promise((resolve) => setTimeout(resolve, 100, {failure}));
                };
                await Promise.all([EARLIER, kv.touch(key, 9e6)]);
            })()"""
            await ts(program.replace("EARLIER", earlier), key=key)
            assert await kv.ttl(key) == pytest.approx(9000, abs=1000), earlier
