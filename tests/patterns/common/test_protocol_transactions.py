"""Checks transactions and partitions against the test vectors of proto/patterns.md."""

from typing import Any

import pytest

from kvorum import KV, Transaction
from kvorum.toolkit import partition_of
from tests.support.client.transaction_vectors import TRANSACTIONS, VECTORS, record_calls, stored


@pytest.mark.parametrize("vector", TRANSACTIONS)
async def test_the_commit(memory: KV, vector: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(txn: Transaction) -> None:
        for call, key, *rest in vector["steps"]:
            if call == "list":
                await txn.list(key, limit=rest[0])
            elif call == "get":
                await txn.get(key)
            else:
                getattr(txn, call)(key, *rest)

    await stored(memory)
    calls = record_calls(memory, monkeypatch)
    await memory.transaction().run(body)
    commit = calls[-1].txn.transaction
    checks = [
        [one.range.start.decode(), one.range.end.decode()]
        if one.HasField("unchanged_since")
        else [one.key.decode(), one.revision > 0]
        for one in commit.checks
    ]
    fields = [field for one in commit.operations for field in one.ListFields()]
    writes = [[kind.name, write.key.decode()] for kind, write in fields]
    assert {"checks": checks, "writes": writes} == vector["commit"]


def test_the_partitions() -> None:
    for vector in VECTORS["partitions"]:
        assert partition_of(vector["key"], vector["count"]) == vector["partition"]
