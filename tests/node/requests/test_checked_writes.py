"""The leader marks the transactions that search the history."""

import pytest

from kvorum import limits
from kvorumpb.v1.kv_pb2 import Call
from tests.support.node.node_group import NodeGroup


async def test_unrelated_writes_do_not_fail_a_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_UNCHANGED_EVENTS", 1)
    puts = {"operations": [{"put": {"key": key}} for key in (b"x", b"y")]}
    checked = {"checks": [{"key": b"a", "unchanged_since": 0}], **puts}
    async with NodeGroup(1) as nodes:
        await nodes.create("shop")
        for namespace in ("", "shop"):
            await nodes.call(Call(txn={"namespace": namespace, "transaction": puts}))
            reply = await nodes.call(Call(txn={"namespace": namespace, "transaction": checked}))
            assert reply.txn.result.succeeded
