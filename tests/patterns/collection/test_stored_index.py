"""`Catalogs.indexes` finds and shows what a program has written, without its definitions."""

from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest

import kvorum
from kvorum import InvalidArgument
from kvorum.patterns import Collection, Index
from kvorum.patterns.collection import Catalogs, StoredIndex

VALUES: dict[type, list[Any]] = {
    str: ["", "a", "a\0", "a\0b", "ab", "\0a", "é"],
    int: [-12, 0, 3, 37, 370],
    bool: [False, True],
    Decimal: list(map(Decimal, ("-1.25", "-1.2", "0", "0.001", "12.5", "1200"))),
    datetime: [datetime(2030, 1, day, tzinfo=UTC) for day in (1, 2)],
}


@pytest.mark.parametrize("kind", VALUES)
async def test_each_value_is_found_and_read_back(kind: type) -> None:
    indexes = {"one": Index("v", type=kind), "pair": Index(("v", "w"), type=(kind, kind))}
    async with kvorum.open("memory:") as kv:
        for number, value in enumerate(VALUES[kind]):
            field = value.isoformat() if kind is datetime else value
            field = str(field) if kind is Decimal else field
            await Collection(kv, "c", indexes=indexes).put(number, {"v": field, "w": field})
        one, pair = await Catalogs(kv, may_write=False).indexes("c:")
        for value in VALUES[kind]:
            for index, parts in ((one, [value]), (pair, [value]), (pair, [value, value])):
                start, end = index.range_of(parts)
                found = await kv.list(index=index.name, start=start, end=end)
                read = [index.parts_of(entry.index_value) for entry in found]
                assert read == [[value] * len(index.types)]
        if kind is not str:
            for is_beginning in (False, True):
                with pytest.raises(InvalidArgument):
                    one.range_of(["thirty"], is_beginning=is_beginning)


def test_a_value_of_another_origin_is_text() -> None:
    for stored in ("\0", "\0?", "\0cz1", "cb37"):
        assert StoredIndex("own").parts_of(stored) == [stored]
