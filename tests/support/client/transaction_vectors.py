"""The test vectors for interactive transactions, which both clients check."""

import json
from collections.abc import Awaitable

import pytest

from kvorum import KV
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.sources import ROOT

VECTORS = json.loads((ROOT / "proto/vectors.json").read_bytes())
TRANSACTIONS = VECTORS["transactions"]


async def stored(kv: KV) -> None:
    """Leave only the keys with which each vector begins."""
    for entry in await kv.list():
        await kv.delete(entry.key)
    for key in VECTORS["stored_before_transactions"]:
        await kv.put(key, 1)


def record_calls(kv: KV, monkeypatch: pytest.MonkeyPatch) -> list[Call]:
    """Return a list that gets each further call of the store."""
    calls: list[Call] = []

    def record(call: Call, _namespace: str, reply: Awaitable[Reply]) -> Awaitable[Reply]:
        calls.append(call)
        return reply

    monkeypatch.setattr(kv._backend, "recorder", record)
    return calls
