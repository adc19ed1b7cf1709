"""Calls with the fields of later feature levels: below their level, and when they are invalid."""

from dataclasses import replace
from typing import Any

import pytest

from kvorum import limits
from kvorum._shared.operations import KINDS
from kvorum.errors import FeatureUnavailable, InvalidArgument
from kvorum.toolkit import DECLINED
from kvorum_node.embedded import EmbeddedNode
from kvorum_node.group.feature_level import Report
from kvorum_node.machine import levels
from kvorum_node.machine.commands import (
    FORMAT,
    KEY_LEASES_FORMAT,
    SHORT_SEARCHES_FORMAT,
    decode_batch,
)
from kvorum_node.raft.types import Index
from kvorumpb.v1.kv_pb2 import Call
from tests.support.eventually import eventually
from tests.support.node.calls import ask_one, error_of, execute, put
from tests.support.node.node_group import NEWEST, NodeGroup

GRANT = {"grant_lease": {"id": 1, "ttl_ms": 3_600_000}}

NEW: list[dict[str, Any]] = [
    {"operations": [GRANT]},
    {"operations": [{"get_lease": {"id": 1}}]},
    {"operations": [{"put": {"key": b"a", "lease": 1}}]},
    {"operations": [{"put": {"key": b"a", "keep_value": True}}]},
    {"otherwise": [{"put": {"key": b"a", "keep_lease": True}}]},
    {"operations": [{"delete_range": {"range": {}, "return_previous": True}}]},
    {"operations": [{"list": {"count": True}}]},
    {"operations": [{"list": {"revision": 1}}]},
    {"operations": [{"compact": {"revision": 1}}]},
    {"operations": [{"first_revision": {}}]},
    {"checks": [{"key": b"a", "lease": 0}]},
    {"checks": [{"key": b"a", "created_revision": 0}]},
    {"checks": [{"key": b"a", "version": 1, "comparison": "LESS"}]},
    {"checks": [{"range": {}, "version": 1, "empty_as_absent": True}]},
]

INVALID: list[dict[str, Any]] = [
    {"operations": [GRANT, {"get": {"key": b"a"}}]},
    {"operations": [{"grant_lease": {"id": 1}}]},
    {"operations": [{"grant_lease": {"id": 1, "ttl_ms": limits.MAX_TTL_MS + 1}}]},
    {"operations": [{"revoke_lease": {}}]},
    {"operations": [{"list": {"revision": -1}}]},
    {"operations": [{"compact": {"revision": -1}}]},
    {"operations": [{"put": {"key": b"a"}}, {"first_revision": {}}]},
    {"operations": [{"put": {"key": b"a", "value": b"v", "keep_value": True}}]},
    {"operations": [{"put": {"key": b"a", "lease": 1, "keep_lease": True}}]},
    {"checks": [{"key": b"a", "exists": True, "comparison": "LESS"}]},
    {"checks": [{"key": b"a", "version": 1, "comparison": 4}]},
]


def call_of(transaction: dict[str, Any], namespace: str = "", call: int = 1) -> Call:
    return Call(id=call, txn={"transaction": transaction, "namespace": namespace})


@pytest.mark.slow
async def test_every_group_refuses_new_fields_until_the_level_is_raised() -> None:
    async with NodeGroup(1, report=Report.of_this_version(levels.NAMESPACES)) as nodes:
        await nodes.create("shop")
        dispatcher = nodes[1].node.replica.dispatcher
        calls = [call_of(one, call=number) for number, one in enumerate(NEW)]
        for reply in await execute(dispatcher, calls):
            assert isinstance(error := error_of(reply), FeatureUnavailable)
            assert "has level 5: n1 has the setting max_feature_level = 5" in error.message
        with pytest.raises(FeatureUnavailable):
            await nodes.call(call_of(NEW[0], "shop"))

        await nodes[1].stop()
        nodes[1].report = NEWEST
        await nodes[1].start(None)
        await eventually(lambda: nodes[1].node.replica.level_gate.is_open)
        assert (await nodes.call(call_of(NEW[0], "shop"))).txn.result.succeeded


async def test_a_row_in_the_table_holds_back_an_operation_of_a_later_level(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(KINDS, "touch", replace(KINDS["touch"], level=levels.SUPPORTED))
    touch = call_of({"operations": [{"touch": {"key": b"a"}}]})
    async with NodeGroup(1, report=Report.of_this_version(levels.KEY_LEASES)) as nodes:
        assert (await nodes.call(call_of(NEW[0]))).txn.result.succeeded
        with pytest.raises(FeatureUnavailable, match=f"needs feature level {levels.SUPPORTED}"):
            await nodes.call(touch)


@pytest.mark.parametrize("level", [levels.EVICTION, levels.SHORT_SEARCHES])
async def test_unrelated_writes_fail_a_check_only_below_level_8(
    monkeypatch: pytest.MonkeyPatch, level: int
) -> None:
    monkeypatch.setattr(limits, "MAX_UNCHANGED_EVENTS", 1)
    puts = {"operations": [{"put": {"key": key}} for key in (b"x", b"y")]}
    checked = {"checks": [{"key": b"a", "unchanged_since": 0}], **puts}
    async with NodeGroup(1, report=Report.of_this_version(level)) as nodes:
        await nodes.create("shop")
        await eventually(lambda: nodes[1].node.replica.group.feature_level == level)
        for namespace in ("", "shop"):
            await nodes.call(call_of(puts, namespace))
            reply = await nodes.call(call_of(checked, namespace))
            assert reply.txn.result.succeeded == (level == levels.SHORT_SEARCHES)


async def test_an_embedded_store_raises_its_level_for_the_first_valid_write() -> None:
    store = await EmbeddedNode.open(None)
    try:
        replica = store._node.replica
        group, dispatcher = replica.group, replica.dispatcher

        def last_format() -> int:
            last = group.raft.log.last_index
            return decode_batch(group.raft.log.entries(last, 0, high=Index(last + 1))[0]).format

        for transaction in INVALID:
            assert isinstance(
                error_of(await ask_one(dispatcher, call_of(transaction))), InvalidArgument
            )
        await ask_one(dispatcher, put(1, b"a"))
        reads = [NEW[1], *NEW[6:8], *NEW[10:], {"operations": [{"list_leases": {}}]}]
        for transaction in reads:
            assert (await ask_one(dispatcher, call_of(transaction))).HasField("txn")
        assert store.write_alone(call_of(NEW[0])) is DECLINED
        checked = {
            "checks": [{"key": b"a", "unchanged_since": 1}],
            "operations": [{"put": {"key": b"a"}}],
        }
        await ask_one(dispatcher, call_of(checked))
        assert (group.feature_level, last_format()) == (levels.BASIC, SHORT_SEARCHES_FORMAT)

        assert (await ask_one(dispatcher, call_of(NEW[0]))).txn.result.succeeded
        assert (group.feature_level, last_format()) == (levels.KEY_LEASES, KEY_LEASES_FORMAT)
        await ask_one(dispatcher, put(1, b"a"))
        assert last_format() == FORMAT
    finally:
        await store.close()
