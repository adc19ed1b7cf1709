"""The tree of keys is sorted and complete, and does not read the keys inside of folders."""

import asyncio
import re
from collections.abc import Iterable
from itertools import islice
from typing import Any

import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

import kvorum
from kvorum import KV, limits
from kvorum._programs.console.records.tree import read_level

LONGEST = b"a" * (limits.MAX_KEY_BYTES - 1)
NAMES = st.lists(st.sampled_from([b"\0", b"/", b"9", b":", b";", b"a", b"\xff"]), max_size=4).map(
    b"".join
)


async def fill(kv: KV, keys: Iterable[bytes | str]) -> None:
    waiting = iter(keys)
    while some := list(islice(waiting, 1000)):
        atomic = kv.atomic()
        for key in some:
            atomic.put(key, 0)
        await atomic.commit()


@settings(max_examples=25, phases=[Phase.explicit, Phase.generate])  # shrinking takes minutes
@given(
    st.sets(NAMES.filter(bool), min_size=20, max_size=60),
    st.sampled_from([b"", b"a", b":", b"\xff"]),
    st.sampled_from([b":", b":/", b""]),
)
@example({LONGEST + bytes([last]) for last in (*range(20), 255)}, b"", b":")
def test_the_pages_have_each_child_once_and_in_order(
    keys: set[bytes], prefix: bytes, separators: bytes
) -> None:
    name = re.compile(b"(?s)[^%s]*.?" % separators if separators else b"(?s).*")
    expected = {prefix + name.match(key, len(prefix))[0] for key in keys if key.startswith(prefix)}

    async def read_all() -> list[bytes]:
        async with kvorum.open("memory:") as kv:
            await fill(kv, keys)
            found, start = [], b""
            while start is not None:
                level = await read_level(kv, prefix, separators, start=start, limit=limit)
                found += (child.path for child in level.children)
                start = level.following
            return found

    limit = 1 + len(keys) % 4
    assert asyncio.run(read_all()) == sorted(expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("folders", "keys_in_each", "round_trips"), [(20_000, 1, 1), (120, 320, 8), (3, 10_000, 2)]
)
async def test_a_page_needs_few_round_trips_and_skips_the_keys_in_folders(
    memory: KV, monkeypatch: pytest.MonkeyPatch, folders: int, keys_in_each: int, round_trips: int
) -> None:
    await fill(memory, (f"{a:05}:{b}" for a in range(folders) for b in range(keys_in_each)))
    commit, transferred = memory._commit, []

    async def counting(*arguments: Any) -> Any:
        result = await commit(*arguments)
        transferred.append(sum(len(each.list.records) for each in result.results))
        return result

    monkeypatch.setattr(memory, "_commit", counting)
    level = await read_level(memory, b"", b":")
    assert [child.path for child in level.children] == [b"%05d:" % a for a in range(folders)][:100]
    assert len(transferred) <= round_trips
    assert sum(transferred) < 2_000
