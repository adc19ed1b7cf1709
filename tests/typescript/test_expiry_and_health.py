"""`touch`, `ttl`, `ping` and the times of a rate limit, compared with those of Python."""

from pathlib import Path

import pytest

from kvorum import limits
from kvorum.model import Algorithm
from kvorum.patterns import RateLimiter
from tests.support.client.outages import unreachable_target
from tests.support.node.secured import SecuredNode
from tests.support.typescript import Thrown, both, connected

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.parametrize("partitions", [1, 4])
async def test_touch_and_ttl(example: Path, node: SecuredNode, partitions: int) -> None:
    async with both(example, node, partitions=partitions) as (kv, ts):
        await kv.put("ab", 0, ttl=50)
        for key in ("a", "é" * (limits.MAX_KEY_BYTES // 2)):
            absent = await ts("[await kv.touch(key, 9000), await kv.ttl(key)]", key=key)
            assert absent == [False, 0]
            revision = await ts("kv.put(key, 1)", key=key)
            assert await ts("await kv.ttl(key) === undefined", key=key)
            for seconds in (7200, 3600):
                assert await ts("kv.touch(key, ms)", key=key, ms=seconds * 1000) is True
                left = await ts("kv.ttl(key)", key=key) / 1000
                assert seconds >= left >= (await kv.ttl(key) or 0) > seconds - 900
            entry = await kv.get(key)
            assert entry is not None
            assert (entry.value, entry.revision) == (1, int(revision))
        with pytest.raises(Thrown, match=r"RangeError.*ttlMs"):
            await ts("kv.touch('a', 0)")  # The protocol would remove the TTL.
        with pytest.raises(Thrown, match="a key cannot be empty"):
            await ts("kv.ttl('')")
        assert await ts("await kv.ping() === undefined")


async def test_ttl_is_the_earlier_end_of_lease_and_record(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        lease = await kv.leases.grant(3600)
        await kv.put("a", 1, lease=lease.id)
        for touched, seconds in ((None, 3600), (7200, 3600), (1800, 1800)):
            if touched:
                await kv.touch("a", touched)
            left = await ts("kv.ttl('a')") / 1000
            assert seconds >= left >= (await kv.ttl("a") or 0) > seconds - 900


async def test_ping_fails_without_a_cluster(example: Path) -> None:
    with unreachable_target() as target:
        async with connected(example, opening="open", target=target, timeoutMs=500) as ts:
            with pytest.raises(Thrown, match=r"^(UNAVAILABLE|DEADLINE_EXCEEDED)"):
                await ts("kv.ping()")


@pytest.mark.parametrize("algorithm", ["sliding_log", "sliding_counter", "gcra"])
async def test_a_check_has_the_limit_and_its_reset(
    example: Path, node: SecuredNode, algorithm: Algorithm
) -> None:
    theirs = (
        f"new RateLimiter(kv, 'a', {{limit: 2, windowMs: 86_400_000, algorithm: '{algorithm}'}})"
    )
    check = f"""{theirs}.check('ann').then(
        (result) => [result, result.limit, result.resetAfterMs, result.resetAtMs])"""
    async with both(example, node) as (kv, ts):
        ours = RateLimiter(kv, "a", limit=2, window=86_400, algorithm=algorithm)
        for allowed, remaining in ((True, 1), (True, 0), (False, 0)):
            result, limit, after_ms, at_ms = await ts(check)
            assert (result.pop("retryAfterMs") == 0) == allowed
            assert (result["allowed"], result["remaining"], limit) == (allowed, remaining, 2)
            state = await ours.peek("ann")
            assert state.reset_after <= after_ms / 1000 < state.reset_after + 900
            assert at_ms / 1000 == pytest.approx(state.reset_at.timestamp(), abs=0.002)


async def test_a_reader_can_use_ttl_and_ping(example: Path, node: SecuredNode) -> None:
    async with node.store("administrator") as kv:
        await kv.put("a:1", 1, lease=(await kv.leases.grant(3600)).id)
    tls, token = {"ca": node.certificates.tls().ca}, node.tokens["reader"]
    async with connected(example, addresses=[node.address], tls=tls, token=token) as ts:
        await ts("kv.ping()")
        assert 0 < await ts("kv.ttl('a:1')") <= 3_600_000
        for call in ("kv.ttl('b:1')", "kv.touch('a:1', 1000)"):
            with pytest.raises(Thrown, match="PERMISSION_DENIED"):
                await ts(call)
