"""Collections of users with limited permissions."""

from pathlib import Path

import pytest

from kvorum import PermissionDenied
from kvorum._programs.admin.access import AccessAdmin
from kvorum.patterns import Collection, Index, Paginator
from kvorum.patterns.collection import Catalogs
from tests.support.node.secured import secured_node

INDEXES = {"city": Index("city")}


async def test_a_reader_is_told_the_prefixes_and_needs_no_others(tmp_path: Path) -> None:
    async with (
        secured_node(tmp_path) as node,
        AccessAdmin([node.address], security=node.security("administrator")) as admin,
        node.store("reader") as reader,
        node.store("administrator") as writer,
    ):
        users = Collection(reader, "a", indexes=INDEXES)
        for _ in range(2):
            with pytest.raises(PermissionDenied, match=r"--read a: --read collection:a$"):
                await users.find("city", "Rome")
            await admin.put_role("reader", read=["a:"])  # The index alone is not enough.
        with pytest.raises(PermissionDenied, match=r"--write a: --write collection:a$"):
            await users.create("1", {})
        await admin.put_role("reader", read=["a:", "collection:a"])
        for _ in range(2):
            assert (await users.find("city", "Rome")).entries == ()
        await Collection(writer, "a", indexes=INDEXES).create("1", {"city": "Rome"})
        assert await users.count("city", "Rome") == 1
        for refused in (users.delete_all(), users.put_many({2: {}})):
            with pytest.raises(PermissionDenied):
                await refused


async def test_a_user_who_may_not_read_the_catalog(tmp_path: Path) -> None:
    async with (
        secured_node(tmp_path) as node,
        AccessAdmin([node.address], security=node.security("administrator")) as admin,
        node.store("writer") as kv,
        node.store("administrator") as administrator,
    ):
        await Catalogs(kv).put("a:1", b'{"city": "Rome"}')  # an ordinary key
        await Collection(administrator, "a", indexes=INDEXES).reindex()
        with pytest.raises(PermissionDenied, match=r"--write a: --write collection:a$"):
            await Catalogs(kv).put("a:2", b'{"city": "Rome"}')
        assert len(await Paginator(kv, index="a:city").page()) == 1
        assert [found async for found in Collection(kv, "a", indexes=INDEXES).verify()] == []
        await admin.put_role("writer", write=["a:1", "b:1"])
        await Catalogs(kv).put("b:1", b"{}")
        with pytest.raises(PermissionDenied, match=r"--write collection:a$"):
            await Catalogs(kv).put("a:1", b'{"city": "Oslo"}')


async def test_the_role_of_the_pattern_is_enough_for_many_records(tmp_path: Path) -> None:
    async with (
        secured_node(tmp_path) as node,
        AccessAdmin([node.address], security=node.security("administrator")) as admin,
        node.store("writer") as kv,
    ):
        await admin.put_role("writer", write=["a:", "collection:a"])
        users = Collection(kv, "a", indexes=INDEXES)
        await users.put_many({1: {"city": "Rome"}, 2: {"city": "Riga"}})
        await users.update(3, {"city": "Rome"}, default={})
        assert await users.delete_all("city", prefix="R", start="Ro") == 2
        assert await users.delete_all() == 1
