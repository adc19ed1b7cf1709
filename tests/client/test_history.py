"""`history`: the earlier entries of a key."""

from typing import Any

import pytest

from kvorum import KV, Compacted
from kvorumpb.v1.kv_pb2 import Call, Reply


async def test_the_history_ends_where_the_store_cannot_continue(
    store: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.put("k", "a")
    await store.delete("k")
    oldest = await store.put("k", "b")
    await store.put("k", "c")
    send = store._send

    async def refuse(call: Call, **options: Any) -> Reply:
        if 0 < call.get.revision < oldest:
            raise Compacted("gone", revision=call.get.revision, oldest_revision=oldest)
        return await send(call, **options)

    monkeypatch.setattr(store, "_send", refuse)
    assert [entry.value async for entry in store.history("k")] == ["c", "b"]
