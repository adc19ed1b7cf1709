"""A read needs a log entry only if its own result depends on an expiry."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from kvorum_node import pacing
from kvorum_node.machine import overdue
from kvorum_node.requests.dispatch import Dispatcher
from kvorumpb.v1.command_pb2 import GrantLeaseOperation, Operation
from kvorumpb.v1.kv_pb2 import LEASE, STALE, Call
from tests.support.node.calls import ask_one
from tests.support.node.driven_node import DrivenNode
from tools.support.commands import indexed, put

BEFORE_C, WITH_C = {"start": b"a", "end": b"c"}, {"start": b"c", "end": b"d"}
GET_A, GET_C = {"get": {"key": b"a"}}, {"get": {"key": b"c"}}


def txn(operation: object = GET_A, **more: object) -> dict[str, Any]:
    return {"txn": {"transaction": {"operations": [operation], **more}}}


def page(size: int = 1, **more: object) -> dict[str, Any]:
    return {"list": {"page_size": size, **more}}


CASES = {  # A read that needs no entry, and a similar one that does.
    "get": (GET_A, GET_C),
    "read lease": tuple({"get": {"key": key, "consistency": LEASE}} for key in (b"a", b"c")),
    "stale": ({"get": {"key": b"c", "consistency": STALE}}, GET_C),
    "get at a revision": tuple({"get": {"key": key, "revision": 4}} for key in (b"a", b"c")),
    "key of a lease": ({"get": {"key": b"b"}}, {"get": {"key": b"d"}}),
    "page": (page(9, range=BEFORE_C), page(9, range=WITH_C)),
    "page with a lease": (page(prefix=b"b"), page(prefix=b"d")),
    "cursor": (page(1), page(2)),
    "count": (page(count=True, range=BEFORE_C), page(count=True)),
    "snapshot": (page(snapshot=True, range=BEFORE_C), page(snapshot=True)),
    "touches": (page(touched_after=0, prefix=b"a"), page(touched_after=0, prefix=b"d")),
    "index": (page(1, index={"index": "i"}), page(3, index={"index": "i"})),
    "count by index": (
        page(count=True, index={"index": "i", "range": {"end": b"C"}}),
        page(count=True, index={"index": "i"}),
    ),
    "transaction": (txn(), txn(GET_C)),
    "range": tuple(txn({"list": {"range": keys}}) for keys in (BEFORE_C, WITH_C)),
    "check": tuple(txn(checks=[{"key": key, "exists": True}]) for key in (b"a", b"d")),
    "check of a range": tuple(
        txn(checks=[{"range": keys, "unchanged_since": 4}]) for keys in (BEFORE_C, WITH_C)
    ),
    "otherwise": tuple(
        txn(checks=[{"key": b"a", "exists": False}], otherwise=[get]) for get in (GET_A, GET_C)
    ),
    "lease": (txn({"get_lease": {"id": 1}}), txn({"get_lease": {"id": 2}})),
    "keys of a lease": tuple(txn({"get_lease": {"id": id_, "keys": True}}) for id_ in (3, 1)),
    "all leases": (txn(), txn({"list_leases": {}})),
}


@pytest.fixture
async def node() -> AsyncIterator[DrivenNode]:
    """The TTL of c, and the lease 2 with the key d, have just expired."""
    async with DrivenNode(voters=1) as node:
        for lease, ttl_ms in ((1, 101), (2, 100), (3, 101)):
            await node.submit(Operation(grant_lease=GrantLeaseOperation(id=lease, ttl_ms=ttl_ms)))
        for key, ttl_ms, lease in ((b"a", 101, 0), (b"b", 0, 3), (b"c", 100, 1), (b"d", 0, 2)):
            operation = put(key, ttl_ms=ttl_ms, entries=[indexed("i", key.upper())])
            operation.put.lease = lease
            await node.submit(operation)
        node.clock_ms += 100
        yield node


async def entries_for(node: DrivenNode, request: dict[str, Any]) -> int:
    """The number of entries that a read adds. A second read must get the same reply."""
    dispatcher, before = Dispatcher(node.group), node.raft.log.last_index
    reply = await ask_one(dispatcher, Call(id=1, **request))
    assert not reply.HasField("error")
    assert reply == await ask_one(dispatcher, Call(id=1, **request))
    return node.raft.log.last_index - before


@pytest.mark.parametrize("name", CASES)
async def test_only_a_read_that_depends_on_an_expiry_waits(node: DrivenNode, name: str) -> None:
    assert [await entries_for(node, request) for request in CASES[name]] == [0, 1]


@pytest.mark.parametrize(
    "read", [{"get": {"key": b"x"}}, page(prefix=b"x"), txn({"get": {"key": b"x"}})]
)
async def test_no_reply_has_a_revision_with_the_keys_of_a_long_expired_lease(
    node: DrivenNode, read: dict[str, Any]
) -> None:
    node.clock_ms += overdue.MAX_LEASE_OVERDUE_MS
    assert await entries_for(node, read) == 0
    node.clock_ms += 1
    assert await entries_for(node, read) == 1
    assert node.group.machine.get(b"d") is None


async def test_a_long_list_starts_again_at_an_overdue_record(
    node: DrivenNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pacing, "SLICE_SECONDS", 0)
    reply = await ask_one(Dispatcher(node.group), Call(id=1, **page(9)))
    assert [record.key for record in reply.list.records] == [b"a", b"b"]


async def test_only_a_get_does_not_wait_if_too_much_is_overdue(
    node: DrivenNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overdue, "MAX_ROWS", 2)
    assert [await entries_for(node, request) for request in (GET_A, txn())] == [0, 1]


async def test_the_revision_of_a_read_that_has_waited_shows_the_expiry() -> None:
    async with DrivenNode(voters=1) as node:
        await node.submit(put(b"a", ttl_ms=1))
        node.clock_ms += 1
        first = await ask_one(Dispatcher(node.group), Call(id=1, **page()))
        assert not first.list.records
        assert node.group.machine.get(b"a", revision=first.list.revision) is None
