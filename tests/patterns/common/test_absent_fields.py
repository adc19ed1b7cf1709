"""An absent field means null, because many JSON libraries leave out the fields that are null."""

import json
from typing import Any

import pytest

from kvorum import KV
from kvorum.patterns import (
    Cache,
    Collection,
    FeatureFlags,
    Flag,
    Index,
    Lock,
    SessionStore,
    read_line,
)

pytestmark = pytest.mark.parametrize("omits", [False, True], ids=["null", "absent"])


def nulls(omits: bool, *names: str) -> dict[str, Any]:
    return {} if omits else dict.fromkeys(names)


async def test_the_catalog_of_a_collection(memory: KV, omits: bool) -> None:
    index = {"complete": True, **nulls(omits, "unique", "fields")}
    await memory.put("collection:n", {"indexes": {"i": index}, **nulls(omits, "reindexing")})
    records = Collection(memory, "n", indexes={"i": Index(str.lower)})
    await records.put("1", "Ann")
    assert len(await records.find("i", "ann")) == 1
    assert (await records.reindex()).seen == 1


async def test_a_reindexing_with_its_progress_in_the_catalog_begins_again(
    memory: KV, omits: bool
) -> None:
    indexes = {"i": {"unique": False, **nulls(omits, "fields")}}
    progress = {"indexes": indexes, "seen": 7, "changed": 0, "conflicted": []}
    catalog = {"reindexing": progress | nulls(omits, "cursor"), **nulls(omits, "indexes")}
    await memory.put("collection:n", catalog)
    await memory.put("n:1", "Ann")
    records = Collection(memory, "n", indexes={"i": Index(str.lower)})
    assert (await records.reindex()).seen == 1
    assert len(await records.find("i", "ann")) == 1


async def test_a_session(memory: KV, omits: bool) -> None:
    sessions = SessionStore(memory, ttl=600)
    token, session = await sessions.create(None)
    [life] = await memory.list(f"session:{session.id}:life:")
    await memory.put(life.key, {"idle_ms": 600_000, **nulls(omits, "user", "ends")}, ttl=600)
    found = await sessions.get(token)
    assert found is not None
    assert found.user is None
    assert await sessions.rotate(token) is not None


async def test_the_salt_of_a_flag(memory: KV, omits: bool) -> None:
    flag = Flag("f", salt="f")
    record = json.loads(flag.encode())
    del record["salt"]
    await memory.put("flag:f", record | nulls(omits, "salt"))
    async with FeatureFlags(memory) as flags:
        assert [*await flags.list()] == [flag]


async def test_the_metadata_of_a_cache_entry(memory: KV, omits: bool) -> None:
    metadata = json.dumps(nulls(omits, "tags", "at", "stale")).encode()
    await memory.put("cache:c:e:k", "value", metadata=metadata)
    assert await Cache(memory, "c", ttl=600).get("k") == "value"


async def test_the_owner_of_a_lock(memory: KV, omits: bool) -> None:
    await memory.put("lock:l:1", {"token": "1", **nulls(omits, "owner")}, ttl=600)
    for line in (await Lock(memory, "l").line(), await read_line(memory, "lock", "l")):
        assert line is not None
        assert [holder.owner for holder in line.holders] == ["lock:l:1"]
