"""Leases of keys. In a partitioned namespace, a lease belongs to the partition of its keys."""

from typing import Any
from unittest.mock import patch

import pytest

from kvorum import KV, IndexEntry, KeyNotFound, LeaseExists, LeaseLost, LeaseNotFound, limits
from tests.conformance.helpers import HOUR, A, B, C, N, T, keys, present, until, until_absent
from tests.conformance.with_tasks import sleep
from tests.support.eventually import DEADLINE_SECONDS


async def test_the_life_of_a_lease(kv: KV) -> None:
    leases, detached = kv.partition(T).leases, f"{T}detached"
    before = await kv.put(detached, 0)
    lease = await leases.grant(HOUR, id=limits.MIN_INTEGER)
    assert (lease.id, lease.ttl, lease.remaining) == (limits.MIN_INTEGER, HOUR, HOUR)
    with pytest.raises(LeaseExists):
        await leases.grant(1, id=lease.id)
    assert (await leases.renew(lease)).revision == before

    await kv.put(A, 1, lease=lease, index_entries=[IndexEntry(f"{T}i", "x", unique=True)])

    async def body(txn: Any) -> None:
        for key in (B, N, detached):
            txn.put(key, 1, lease=lease.id)

    await kv.transaction().run(body)
    await kv.put(detached, 2)
    await kv.put(B, 2, keep_ttl=True)
    await kv.add(N)
    found = present(await leases.get(lease.id, keys=True))
    assert found.keys == (A, B, N)
    await until(lambda: leases.get(lease), lambda later: present(later).remaining < found.remaining)
    assert 0 < present(await kv.ttl(A)) <= found.remaining
    assert [entry.lease for entry in await kv.list(A, keys_only=True)] == [lease.id]
    assert lease.id in [one.id for one in await leases.list()]

    async with kv.watch(T, since=found.revision) as watch:
        assert await leases.revoke(lease) == found.revision + 1
        changes = await anext(watch.revisions())
    assert [(one.kind, one.key) for one in changes] == [("delete", key) for key in found.keys]
    assert keys(await kv.list()) == [detached]
    assert not await kv.list(index=f"{T}i")
    assert await leases.get(lease) is None
    for call in (leases.renew, leases.revoke, lambda one: kv.put(A, 1, lease=one)):
        with pytest.raises(LeaseNotFound):
            await call(lease)


async def test_no_read_sees_the_key_of_an_expired_lease(kv: KV) -> None:
    for ttl in (0.02 * 2**doubled for doubled in range(10)):
        try:
            await kv.put(A, 1, lease=await kv.partition(T).leases.grant(ttl))
            break
        except LeaseNotFound:  # The machine is slow.
            continue
    await sleep(ttl + 0.005)
    assert await kv.get(A) is None
    assert not await kv.list(A)
    assert (await kv.atomic().get(A).commit()).results == (None,)


async def test_a_block_revokes_its_lease(kv: KV) -> None:
    await kv.put(A, "y", metadata=b"m")
    async with kv.partition(T).lease(HOUR) as lease:
        attach = kv.atomic().put(A, keep_value=True, lease=lease, previous=True)
        before, nothing = (await attach.put(B, 1, previous=True).commit()).results
        assert (before.value, before.lease, nothing) == ("y", None, None)
        await kv.atomic().put(A, keep_value=True, keep_lease=True).commit()
        [(a, b)] = (await kv.atomic().delete_range(T, previous=True).commit()).results
        assert (a.value, a.metadata, a.version, a.lease, b.value) == ("y", b"m", 3, lease.id, 1)
        await kv.put(C, 1, lease=lease)
        assert lease.is_held
    assert not lease.is_held
    with pytest.raises(KeyNotFound):
        await kv.atomic().put(B, 1).put(A, 1, keep_lease=True).commit()
    assert not await kv.list()


@pytest.mark.slow
async def test_a_block_renews_its_lease_until_it_is_lost(kv: KV) -> None:
    group = kv.partition(T)

    async def hold() -> None:
        async with group.lease(HOUR) as lease:
            await kv.put(A, 1, lease=lease)
            first = present(await group.leases.get(lease)).expires_at
            await until(
                lambda: group.leases.get(lease), lambda now: present(now).expires_at > first
            )
            await group.leases.revoke(lease)
            assert await lease.wait_lost(DEADLINE_SECONDS)

    # A short TTL would also cause early renewals, but could pass on a busy machine.
    often = patch("kvorum._calls.renewed_lease._RENEWALS", 50 * HOUR)
    with often, pytest.raises(LeaseLost):
        await hold()
    await until_absent(kv, A)
