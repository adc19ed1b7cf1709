"""Leases of keys, as programs use them."""

import asyncio
import time
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum import KV, LeaseLost, LeaseNotFound, SyncKV, limits
from kvorum._calls import renewed_lease
from kvorum._programs.json_lines.export import Export
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.client.outages import connect
from tests.support.eventually import DEADLINE_SECONDS, cancel, eventually

HOUR = 3600


@pytest.fixture
def renew_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(renewed_lease, "_RENEWALS", 100 * HOUR)


def test_no_read_sees_the_key_of_an_expired_lease(blocking: SyncKV) -> None:
    reads: tuple[Any, ...] = (
        lambda: blocking.get("a"),
        lambda: blocking.list("a").entries,
        lambda: blocking.atomic().get("a").commit().results[0],
    )
    for read in reads:
        ttl = 0.02
        while True:
            lease = blocking.leases.grant(ttl)
            try:
                blocking.put("a", 1, lease=lease)
                break
            except LeaseNotFound:  # The machine is slow.
                ttl *= 2
        time.sleep(ttl + 0.005)
        assert not read()


async def test_a_block_learns_that_its_lease_is_lost(renew_often: None) -> None:
    async with kvorum.open("memory:") as kv:
        with pytest.raises(LeaseLost, match="was revoked"):  # noqa: PT012 - the block raises it
            async with kv.lease(HOUR) as lease:
                await kv.leases.revoke(lease)
                await asyncio.sleep(DEADLINE_SECONDS)
                pytest.fail("the block was not cancelled")
        async with kv.lease(HOUR, cancel=False) as lease:
            assert not await lease.wait_lost(0.001)
            await kv.leases.revoke(lease)
            assert await lease.wait_lost(DEADLINE_SECONDS)


async def test_an_outage_ends_the_block_only_after_the_ttl(
    renew_often: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(renewed_lease, "_RETRY_SECONDS", 0.001)
    async with kvorum.open("memory:") as store:
        kv, connection = connect(store)
        async with kv.lease(HOUR) as lease:
            connection.is_down = True
            await eventually(lambda: connection.refused > 2)
            assert lease.is_held
        connection.is_down = False
        with pytest.raises(LeaseLost):  # noqa: PT012 - the block raises it
            async with kv.lease(0.05):
                connection.is_down = True
                await asyncio.sleep(DEADLINE_SECONDS)
                pytest.fail("the block was not cancelled")


async def test_a_cancelled_block_revokes_its_lease() -> None:
    async with kvorum.open("memory:") as kv:
        entered = asyncio.Event()

        async def serve() -> None:
            async with kv.lease(HOUR):
                entered.set()
                await asyncio.sleep(HOUR)

        task = asyncio.create_task(serve())
        await entered.wait()
        await cancel(task)
        assert await kv.leases.list() == []


async def test_a_lease_is_revoked_when_an_outage_has_ended() -> None:
    async with kvorum.open("memory:") as store:
        kv, connection = connect(store)
        async with store.watch("online:") as watch:
            async with kv.lease(HOUR) as lease:
                await kv.put("online:ann", True, lease=lease)
                connection.is_down = True
            connection.is_down = False
            async with asyncio.timeout(DEADLINE_SECONDS):
                assert [(await anext(watch)).kind for _ in range(2)] == ["put", "delete"]


async def test_a_cancelled_grant_does_not_wait_for_the_store() -> None:
    async with kvorum.open("memory:") as store:
        kv, connection = connect(store)
        connection.delay_seconds = HOUR
        entering = asyncio.create_task(kv.lease(HOUR).__aenter__())
        await asyncio.sleep(0)
        connection.delay_seconds = 0.01
        entering.cancel()
        await asyncio.sleep(0)
        assert entering.cancelled()


async def test_closing_the_store_ends_the_wait_for_the_loss() -> None:
    kv = await kvorum.open("memory:")
    async with kv.lease(HOUR, cancel=False) as lease:
        await kv.close()
        assert await lease.wait_lost(DEADLINE_SECONDS)


async def test_a_forked_process_neither_holds_nor_revokes_the_lease(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with kvorum.open("memory:") as kv, kv.lease(HOUR) as lease:
        with monkeypatch.context() as child:
            child.setattr("kvorum._base.platform.process_stamp.getpid", lambda: 0)
            assert not lease.is_held
            assert await lease.wait_lost()
            await lease.__aexit__(None, None, None)
        assert lease.is_held
        assert await kv.leases.get(lease) is not None


async def test_a_directory_keeps_its_leases_and_an_export_their_time(tmp_path: Path) -> None:
    async with kvorum.open(tmp_path) as kv:
        lease = await kv.leases.grant(HOUR)
        await kv.atomic().put("a", 1, lease=lease).put("b", 1, lease=lease, ttl=HOUR / 2).commit()
    async with kvorum.open(tmp_path) as kv:
        [[first, second]] = [page async for page in Export(kv, "").pages()]
        assert HOUR >= (first.ttl or 0) > HOUR / 2 >= (second.ttl or 0) > 0
        await kv.leases.revoke(lease)
        assert not await kv.list()


@pytest.mark.parametrize("has_new_lease", [True, False])
async def test_a_key_that_leaves_its_lease_during_a_read_is_not_absent(
    monkeypatch: pytest.MonkeyPatch, has_new_lease: bool
) -> None:
    async with kvorum.open("memory:") as store:
        kv, connection = connect(store)
        new = await store.leases.grant(HOUR) if has_new_lease else None
        send = connection.call

        async def call(call: Call, *, timeout_seconds: float) -> Reply:
            if call.HasField("txn") and await store.leases.get(1):
                await store.put("a", 2, lease=new)
                await store.leases.revoke(1)
            return await send(call, timeout_seconds=timeout_seconds)

        monkeypatch.setattr(kv._backend, "call", call)
        await store.put("a", 1, lease=await store.leases.grant(2 * HOUR, id=1))
        ttl = await kv.ttl("a")
        await store.put("a", 1, lease=await store.leases.grant(2 * HOUR, id=1))
        [exported] = [page async for page in Export(kv, "").pages()]
        assert [record.value for record in exported] == [b"2"]
        for seconds in (ttl, exported[0].ttl):
            assert 0 < (seconds or 0) <= HOUR if has_new_lease else seconds is None


async def test_a_lease_belongs_to_one_partition() -> None:
    async with kvorum.open("memory:") as root:
        await root.namespaces.create("cache", partitions=4)
        kv = root.namespace("cache")
        with pytest.raises(kvorum.CrossPartition, match=r"kv\.partition\(key\) for the lease"):
            await kv.leases.grant(HOUR)
        async with kv.partition("{acme}").lease(HOUR) as lease:
            await kv.put("{acme}:a", 1, lease=lease)
            assert await kv.ttl("{acme}:a")
            with pytest.raises(LeaseNotFound):
                await kv.put("a", 1, lease=lease)
        assert not await kv.list()


async def test_the_list_of_leases_has_several_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_RANGE_RECORDS", 2)
    async with kvorum.open("memory:") as kv:
        for lease in (-1, 1, 2, -2, 3):
            await kv.leases.grant(HOUR, id=lease)
        assert [lease.id for lease in await kv.leases.list()] == [1, 2, 3, -2, -1]


async def test_comparisons(store: KV) -> None:
    created = await store.put("a", "x", metadata=b"m")
    await store.put("a", "y", metadata=b"m")
    cases: tuple[tuple[str, dict[str, Any], str], ...] = (
        ("a", {"version": 1}, "!= >"),
        ("a", {"revision": created + 1}, "=="),
        ("a", {"created_revision": created + 1}, "!= <"),
        ("a", {"lease": -1}, "!= >"),
        ("a", {"value": "z"}, "!= <"),
        ("absent", {"created_revision": 0}, "=="),
        ("absent", {"value": "z"}, ""),
    )
    for key, condition, holding in cases:
        for compare in ("==", "!=", "<", ">"):
            given = {**condition, "compare": compare}
            for atomic, expected in (
                (store.atomic().check(key, **given), compare in holding.split()),
                (
                    store.atomic().check_range(key, **given, empty_as_absent=True),
                    compare in holding.split(),
                ),
                (store.atomic().check_range("absent", **given), True),
            ):
                assert (await atomic.otherwise().commit()).succeeded is expected, (key, given)


async def test_wrong_arguments_are_refused_before_anything_is_sent(kv: KV) -> None:
    wrong: Any = kv.atomic()
    for call in (
        lambda: wrong.put("a"),
        lambda: wrong.put("a", 1, keep_value=True),
        lambda: wrong.put("a", keep_value=True, metadata=b"m"),
        lambda: wrong.put("a", 1, lease=1, keep_lease=True),
        lambda: wrong.put("a", 1, lease=0),
        lambda: wrong.put("a", 1, lease=2**63),
        lambda: wrong.put("a", 1, lease=kv.lease(1)),
        lambda: wrong.check("a", version=1, compare="<="),
        lambda: wrong.check("a", exists=True, compare="!="),
        lambda: kv.lease(0),
    ):
        with pytest.raises(kvorum.InvalidArgument):
            call()
