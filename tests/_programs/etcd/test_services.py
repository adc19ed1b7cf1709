"""What the comparison with etcd cannot show: kvorum's records, limits, races and cancellation."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum import KV, errors, limits
from kvorum._programs.etcd import leases, revisions
from kvorum._programs.etcd.caller import Caller
from kvorum._programs.etcd.errors import EtcdError, Known, translate
from kvorum._programs.etcd.kv import range_
from kvorum._programs.etcd.methods import unimplemented
from kvorum.errors import Code
from kvorumpb.etcd import etcd_pb2 as pb
from tests.support.etcd.etcd_calls import call, stream
from tests.support.eventually import eventually

ALL: dict[str, Any] = {"key": b"\0", "range_end": b"\0"}


@pytest.fixture
async def kv() -> AsyncIterator[KV]:
    async with kvorum.open("memory:") as kv:
        yield kv


def keys_of(response: pb.RangeResponse) -> list[bytes]:
    return [record.key for record in response.kvs]


async def wait_for_keys(kv: KV, count: int) -> None:
    while len(await kv.list(keys_only=True)) != count:  # noqa: ASYNC110 - polls the store
        await asyncio.sleep(0.001)


@pytest.mark.parametrize(
    ("name", "fields"),
    [
        ("Range", ALL),
        ("DeleteRange", ALL),
        ("Txn", {"compare": [{"key": b"a"}], "success": [{"request_range": ALL}]}),
        ("LeaseGrant", {"TTL": 100}),
        ("Status", {}),
    ],
)
async def test_an_empty_store_is_at_revision_1_and_the_first_write_at_2(
    kv: KV, name: str, fields: dict[str, Any]
) -> None:
    assert (await call(kv, name, **fields)).header.revision == 1
    assert await kv.put("a", 1) == 2


async def test_a_user_who_cannot_use_up_revision_1_is_not_told_this_revision(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A watch from revision 2 would miss the first write."""

    async def revision(*, at_least_one: bool = False) -> int:
        if at_least_one:
            raise errors.PermissionDenied("may only read")
        return 0

    monkeypatch.setattr(kv, "revision", revision)
    with pytest.raises(EtcdError, match="a user who may write"):
        await call(kv, "Range", key=b"a")


async def test_records_are_shared_with_the_clients_of_kvorum(tmp_path: Path) -> None:
    async with kvorum.open(tmp_path / "data") as kv:
        revision = await kv.put(b"\xff", {"a": 1}, ttl=1_000, metadata=b"note")
        record = pb.KeyValue(
            key=b"\xff", value=b'{"a":1}', version=1, create_revision=1, mod_revision=revision
        )
        assert list((await call(kv, "Range", key=b"\xff")).kvs) == [record]

        await call(kv, "Put", key=b"\xff", ignore_value=True, ignore_lease=True)
        entry = await kv.get(b"\xff")
        assert entry is not None
        assert (entry.value, entry.metadata, entry.version) == ({"a": 1}, b"note", 2)

        lease = (await call(kv, "LeaseGrant", TTL=1_000)).ID
        await call(kv, "Put", key=b"\xff", value=b"[2]", lease=lease)
        entry = await kv.get(b"\xff")
        assert entry is not None
        assert (entry.value, entry.metadata, entry.lease) == ([2], b"", lease)
        assert entry.expires_at is None

        await call(kv, "Compact", revision=3)
        with pytest.raises(errors.Compacted):
            await kv.get(b"\xff", revision=2)


async def test_a_partitioned_namespace_is_refused_with_the_reason(kv: KV) -> None:
    await kv.namespaces.create("split", partitions=2)
    with pytest.raises(errors.CrossPartition):
        await revisions.refuse_partitions(kv.namespace("split"))
    with pytest.raises(EtcdError, match="'split' has partitions"):
        await call(kv.namespace("split"), "Put", key=b"a")


@pytest.mark.parametrize("can_compact", [False, True])
async def test_all_pages_of_a_range_show_one_revision(
    kv: KV, monkeypatch: pytest.MonkeyPatch, can_compact: bool
) -> None:
    monkeypatch.setattr(limits, "DEFAULT_PAGE_RECORDS", 2)
    for key in "abcde":
        await kv.put(key, ord(key) % 3)
    by_value = await call(kv, "Range", **ALL, sort_target="VALUE", sort_order="DESCEND", limit=1)
    assert (keys_of(by_value), by_value.more, by_value.count) == ([b"b"], True, 5)
    down = await call(kv, "Range", **ALL, sort_order="DESCEND", limit=3)
    assert (keys_of(down), down.more, down.count) == ([b"e", b"d", b"c"], True, 5)

    list_page = kv.list

    async def delete_after_the_first_page(**options: Any) -> Any:
        page = await list_page(**options)
        if await kv.delete_range(start="b", end="e") and can_compact:
            await kv.compact(6)
        return page

    monkeypatch.setattr(kv, "list", delete_after_the_first_page)
    found = await call(kv, "Range", **ALL)
    expected = (6, b"ae") if can_compact else (5, b"abcde")
    assert (found.header.revision, b"".join(keys_of(found))) == expected


async def test_a_range_in_a_transaction_can_be_larger_than_a_page(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It sees the writes before it, and not those after it."""
    for key in "abcd":
        await kv.put(key, 0)
    monkeypatch.setattr("kvorum._programs.etcd.ranges.Selection.missing", 2)
    branch = [
        {"request_put": {"key": b"e"}},
        {"request_delete_range": {"key": b"b"}},
        {"request_range": {**ALL, "sort_order": "DESCEND"}},
        {"request_put": {"key": b"f"}},
        {"request_delete_range": {"key": b"a"}},
    ]
    found = (await call(kv, "Txn", success=branch)).responses[2].response_range
    assert (keys_of(found), found.count) == ([b"e", b"d", b"c", b"a"], 4)

    monkeypatch.setattr(limits, "MAX_ETCD_RANGE_BYTES", 10)
    with pytest.raises(EtcdError, match="timed out"):  # Other errors would deny the write.
        await call(kv, "Txn", success=[{"request_put": {"key": b"g"}}, {"request_range": ALL}])
    assert await kv.exists("g")


async def test_a_branch_that_only_reads_sees_the_revision_of_the_comparisons(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    await kv.put("a", 1)
    list_page = kv.list

    async def write_first(**options: Any) -> Any:
        await kv.put("a", 2)
        return await list_page(**options)

    monkeypatch.setattr(kv, "list", write_first)
    done = await call(kv, "Txn", compare=[{"key": b"a"}], failure=[{"request_range": ALL}])
    assert (done.header.revision, done.responses[0].response_range.kvs[0].value) == (1, b"1")


async def test_a_branch_that_writes_is_refused_if_its_range_is_too_large(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    for key in "abcd":
        await kv.put(key, 0)
    monkeypatch.setattr(limits, "MAX_PAGE_RECORDS", 2)
    monkeypatch.setattr(limits, "MAX_TRANSACTION_RECORDS", 3)
    with pytest.raises(EtcdError, match="too many keys"):
        await call(kv, "Txn", success=[{"request_put": {"key": b"e"}}, {"request_range": ALL}])
    assert not await kv.exists("e")
    assert (await call(kv, "Txn", success=[{"request_range": ALL}])).responses


async def test_the_size_of_a_range_is_limited(kv: KV, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_ETCD_RANGE_BYTES", 25_000)
    for key in "abcde":
        await kv.put(key, bytes(10_000), type="bytes")
    with pytest.raises(EtcdError, match="read it in pages"):
        await call(kv, "Range", **ALL)
    with pytest.raises(EtcdError, match="read it in pages"):
        await call(kv, "Txn", success=[{"request_range": {"key": b"a"}}] * 5)
    newest = await call(kv, "Range", **ALL, sort_target="MOD", sort_order="DESCEND", limit=1)
    assert keys_of(newest) == [b"e"]


async def test_concurrent_ranges_share_this_limit(kv: KV, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DEFAULT_PAGE_RECORDS", 1)
    for key in "abcd":
        await kv.put(key, bytes(20_000), type="bytes")
    list_page, together, caller = kv.list, asyncio.Barrier(2), Caller(kv)
    caller.memory.responses.ceiling = 100_000 * caller.memory.responses.copies

    async def in_step(**options: Any) -> Any:
        if options["start"] <= b"b\0":
            await together.wait()
        return await list_page(**options)

    monkeypatch.setattr(kv, "list", in_step)
    ranges = [range_(pb.RangeRequest(**ALL), caller) for _ in range(2)]
    results = await asyncio.gather(*ranges, return_exceptions=True)
    [refused] = [each for each in results if not isinstance(each, pb.RangeResponse)]
    assert (str(refused), caller.memory.used_bytes) == ("etcdserver: too many requests", 0)


async def test_the_number_of_operations_is_limited(kv: KV) -> None:
    puts = [{"request_put": {"key": b"%d" % n}} for n in range(limits.MAX_ETCD_OPERATIONS)]
    compares = [{"key": b"a", "range_end": b"b"}] * len(puts)
    assert (await call(kv, "Txn", compare=compares, success=puts, failure=puts)).succeeded
    with pytest.raises(EtcdError, match="too many operations"):
        await call(kv, "Txn", failure=[*puts, {"request_range": ALL}])


async def test_bounds_can_be_longer_than_keys(kv: KV) -> None:
    longest = b"k" * limits.MAX_KEY_BYTES
    for key in (longest, b"l"):
        await call(kv, "Put", key=key)
    assert keys_of(await call(kv, "Range", key=longest)) == [longest]
    assert keys_of(await call(kv, "Range", key=longest + b"\0")) == []
    assert keys_of(await call(kv, "Range", key=longest + b"\0", range_end=b"\0")) == [b"l"]
    assert keys_of(await call(kv, "Range", key=b"a", range_end=longest + b"\0")) == [longest]
    with pytest.raises(EtcdError, match="at most 8192"):
        await call(kv, "Put", key=longest + b"k")


async def test_a_put_inside_a_delete_to_the_end_is_a_duplicate(kv: KV) -> None:
    branch = [{"request_put": {"key": b"a"}}, {"request_delete_range": ALL}]
    with pytest.raises(EtcdError, match="duplicate key"):
        await call(kv, "Txn", success=branch)


async def test_what_is_missing_is_unimplemented_and_names_the_command(kv: KV) -> None:
    with pytest.raises(EtcdError, match="nested transactions") as nested:
        await call(kv, "Txn", failure=[{"request_txn": {}}])
    with pytest.raises(EtcdError, match="kvorum namespace set") as disarm:
        await call(kv, "Alarm", action="DEACTIVATE")
    add = unimplemented("/etcdserverpb.Auth/UserAdd")
    assert add.message.endswith("use `kvorum user`")
    assert nested.value.code == disarm.value.code == add.code == Code.UNIMPLEMENTED


def test_a_write_that_may_be_applied_is_never_reported_as_refused() -> None:
    doubtful = (
        errors.OutcomeUnknown(""),
        errors.ResultForgotten(""),
        errors.Closed("", maybe_applied=True),
        errors.NamespaceNotFound("", maybe_applied=True),
        errors.DeadlineExceeded("", maybe_applied=True),
    )
    for error in map(translate, doubtful):
        assert error.code == Code.UNAVAILABLE
        assert error.message.startswith("etcdserver: request timed out")


async def test_status_and_alarms_describe_the_namespace(kv: KV) -> None:
    await kv.namespaces.create("small", quota=5_000)
    small = kv.namespace("small")
    assert not (await call(small, "Alarm")).alarms
    with pytest.raises(EtcdError, match=Known.NO_SPACE.value[1]):  # noqa: PT012 - fills the store
        while True:
            await call(small, "Put", key=b"a", value=bytes(6_000))
    while not (alarms := (await call(small, "Alarm")).alarms):  # noqa: ASYNC110 - polls the store
        await asyncio.sleep(0.01)
    status = await call(small, "Status")
    assert list(alarms) == [pb.AlarmMember(memberID=status.leader, alarm=pb.NOSPACE)]
    assert status.dbSize > status.dbSizeQuota == 5_000
    assert tuple(map(int, status.version.split("."))) >= (3, 5, 13)


async def test_renewals_are_answered_in_order(kv: KV) -> None:
    for lease in (1, 2):
        await call(kv, "LeaseGrant", ID=lease, TTL=100 * lease)
    await kv.leases.grant(1_000.5, id=3)
    requests = [pb.LeaseKeepAliveRequest(ID=number % 5) for number in range(300)]
    answers = [(each.ID, each.TTL) async for each in stream(kv, "LeaseKeepAlive", *requests)]
    assert answers == [(0, 0), (1, 100), (2, 200), (3, 1_000), (4, 0)] * 60

    before = asyncio.all_tasks()
    async with aclosing(stream(kv, "LeaseKeepAlive", *requests)) as unfinished:
        await anext(unfinished)
    assert asyncio.all_tasks() <= before


async def test_renewals_run_in_limited_batches(kv: KV, monkeypatch: pytest.MonkeyPatch) -> None:
    """A request shares a renewal only if this begins after the request has arrived."""
    monkeypatch.setattr(leases, "_RENEWALS_AT_A_TIME", 3)
    begun: list[int] = []
    may_end = asyncio.Event()

    async def renew(_: KV, lease: int) -> pb.LeaseKeepAliveResponse:
        begun.append(lease)
        if lease == 1:
            await may_end.wait()
        return pb.LeaseKeepAliveResponse(ID=lease)

    async def answered(*ids: int) -> list[int]:
        requests = [pb.LeaseKeepAliveRequest(ID=each) for each in ids]
        return [answer.ID async for answer in stream(kv, "LeaseKeepAlive", *requests)]

    monkeypatch.setattr(leases, "_renew", renew)
    answers = asyncio.create_task(answered(1, 2, 1, 1, 3))
    await eventually(lambda: begun)
    assert begun == [1, 2]
    may_end.set()
    assert (await answers, begun) == ([1, 2, 1, 1, 3], [1, 2, 1, 3])


async def test_a_waiter_that_leaves_or_loses_its_lease_does_not_get_the_lock(kv: KV) -> None:
    waiters = []
    for lease in (1, 2, 3, 4):
        await call(kv, "LeaseGrant", ID=lease, TTL=1_000)
        waiters.append(asyncio.create_task(call(kv, "Lock", name=b"l", lease=lease)))
        await wait_for_keys(kv, lease)
    holder, cancelled, expired, last = waiters
    cancelled.cancel()
    await wait_for_keys(kv, 3)
    await call(kv, "LeaseRevoke", ID=3)

    again = asyncio.create_task(call(kv, "Lock", name=b"l", lease=1))
    await asyncio.sleep(0)
    again.cancel()
    await asyncio.wait([again])
    assert await kv.exists("l/1"), "a repeated call that is cancelled has released the lock"
    assert not last.done()

    await call(kv, "Unlock", key=(await holder).key)
    with pytest.raises(EtcdError, match="session is expired"):
        await expired
    assert (await last).key == b"l/4"


async def test_a_call_that_is_cancelled_during_its_write_leaves_no_key(kv: KV) -> None:
    await call(kv, "LeaseGrant", ID=1, TTL=1_000)
    async with kv.watch(keys_only=True) as watch:
        campaign = asyncio.create_task(call(kv, "Campaign", name=b"e", lease=1))
        await asyncio.sleep(0)
        campaign.cancel()
        assert [(await anext(watch)).kind for _ in range(2)] == ["put", "delete"]
    await asyncio.wait([campaign])


@pytest.mark.parametrize(("name", "fields"), [("Lock", {}), ("Campaign", {"value": b"new"})])
async def test_a_cancelled_call_does_not_delete_the_key_of_its_retry(
    kv: KV, name: str, fields: dict[str, Any]
) -> None:
    await call(kv, "LeaseGrant", ID=1, TTL=1_000)
    cancelled = asyncio.create_task(call(kv, name, name=b"l", lease=1))
    await asyncio.sleep(0)
    cancelled.cancel()
    await call(kv, name, name=b"l", lease=1, **fields)
    await asyncio.wait([cancelled])
    assert [entry.value for entry in await kv.list(type="bytes")] == [fields.get("value", b"")]


async def test_an_observer_sees_each_leader_and_each_value(kv: KV) -> None:
    first = await call(kv, "Campaign", name=b"e", value=b"1")
    async with aclosing(stream(kv, "Observe", pb.LeaderRequest(name=b"e"))) as leaders:
        assert (await anext(leaders)).kv.value == b"1"
        second = asyncio.create_task(call(kv, "Campaign", name=b"e", value=b"3"))
        await wait_for_keys(kv, 2)
        await call(kv, "Proclaim", leader=first.leader, value=b"2")
        await call(kv, "Resign", leader=first.leader)
        await call(kv, "Resign", leader=(await second).leader)
        await call(kv, "Campaign", name=b"e", value=b"4")
        assert [(await anext(leaders)).kv.value for _ in range(3)] == [b"2", b"3", b"4"]


def test_the_messages_leave_the_names_of_etcd_to_its_clients() -> None:
    """A process has one registry of protobuf names, and a second definition is an error."""
    assert pb.DESCRIPTOR.package.startswith("kvorumpb.")
