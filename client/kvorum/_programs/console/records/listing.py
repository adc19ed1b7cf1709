"""The rows of the page "Keys": one level of the tree, or the result of a search.

Each partition is read by itself. The merged list of the library would fail at a foreign key, and
the console is the tool with which a user finds such a key.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kvorum import KV, Entry, Page, limits
from kvorum._base.task_groups import gather_or_cancel
from kvorum._programs.console.records import tree
from kvorum.codecs import encode_key
from kvorum.errors import ResultTooLarge

COUNTED_KEYS: Final = 5_000
"""The keys that one page reads to count its folders. They share this number equally."""
SEARCHED_KEYS: Final = 50_000
"""The keys that one page of a search reads."""


@dataclass(frozen=True, slots=True)
class Row:
    path: bytes
    """The key, or the prefix of the folder."""
    entry: Entry[None] | None
    """None for a folder."""
    partitions: tuple[int, ...]
    """The partitions that have keys of the folder, or the one that has the key."""


@dataclass(frozen=True, slots=True)
class Listing:
    rows: list[Row]
    following: bytes | None
    """The `start` of the next page. None if this is the last page."""
    searched: int = 0
    """How many keys a search has compared."""


@dataclass(frozen=True, slots=True)
class Count:
    keys: int
    is_exact: bool = True
    """False if there can be more keys than were counted."""

    def __add__(self, other: Count) -> Count:
        return Count(self.keys + other.keys, self.is_exact and other.is_exact)


async def read_level(
    partitions: Sequence[KV], prefix: bytes, separators: bytes, start: bytes
) -> Listing:
    """Like `tree.read_level`, for all partitions."""
    levels = await gather_or_cancel(
        tree.read_level(kv, prefix, separators, start=start) for kv in partitions
    )
    rows: list[Row] = []
    folders: dict[bytes, list[int]] = {}
    for number, level in enumerate(levels):
        for child in level.children:
            if child.entry is None:
                folders.setdefault(child.path, []).append(number)
            else:
                rows.append(Row(child.path, child.entry, (number,)))
    rows += (Row(path, None, tuple(numbers)) for path, numbers in folders.items())
    return Listing(*_first_page(rows, [level.following for level in levels]))


async def search(partitions: Sequence[KV], prefix: bytes, part: bytes, start: bytes) -> Listing:
    """Find the keys with the prefix that contain `part`. The case of A to Z does not matter."""
    part, end = part.lower(), tree.end_of(prefix)
    rows: list[Row] = []
    searched = 0
    following: bytes | None = max(prefix, start)
    # The last key of a read is the start of the next one, so a read needs at least two keys.
    limit = max(2, min(SEARCHED_KEYS, limits.MAX_PAGE_RECORDS) // len(partitions))
    while following is not None and searched < SEARCHED_KEYS and len(rows) < tree.PAGE_CHILDREN:
        pages = await gather_or_cancel(
            kv.list(start=following, end=end, limit=limit, keys_only=True) for kv in partitions
        )
        ends = [encode_key(page.entries[-1].key) for page in pages if not page.complete]
        following = min(ends, default=None)
        for number, page in enumerate(pages):
            for entry in page:
                key = encode_key(entry.key)
                if following is not None and key >= following:
                    break
                searched += 1
                if part in key.lower():
                    rows.append(Row(key, entry, (number,)))
    return Listing(*_first_page(rows, [following]), searched)


def _first_page(rows: list[Row], ends: list[bytes | None]) -> tuple[list[Row], bytes | None]:
    """Sort the rows, and cut them at the size of a page or at the first of `ends`."""
    ends += sorted({row.path for row in rows})[tree.PAGE_CHILDREN :][:1]
    following = min((end for end in ends if end is not None), default=None)
    shown = [row for row in rows if following is None or row.path < following]
    return sorted(shown, key=lambda row: row.path), following


async def estimate_folders(partitions: Sequence[KV], rows: list[Row]) -> dict[bytes, Count]:
    """Count the keys of each folder up to a limit, with one round trip."""
    folders = [row for row in rows if row.entry is None]
    limit = max(1, COUNTED_KEYS // max(1, sum(len(row.partitions) for row in folders)))
    counts = {row.path: Count(0) for row in folders}

    async def count(number: int) -> None:
        paths = [row.path for row in folders if number in row.partitions]
        atomic = partitions[number].atomic()
        for path in paths:
            atomic.list(path, limit=limit, keys_only=True)
        try:
            pages: Sequence[Page[None]] = (await atomic.commit()).results
            found = [Count(len(page), page.complete) for page in pages]
        except ResultTooLarge:
            found = [Count(1, is_exact=False)] * len(paths)
        for path, one in zip(paths, found, strict=True):
            counts[path] += one

    await gather_or_cancel(map(count, {number for row in folders for number in row.partitions}))
    return counts


async def count_keys(partitions: Sequence[KV], prefix: bytes) -> Count:
    """Count all keys with the prefix. The nodes read each of them, which can take long."""
    seconds = limits.MAX_CALL_TIMEOUT_MS / 1000
    pages = await gather_or_cancel(
        kv.list(prefix, limit=1, keys_only=True, count=True, timeout=seconds) for kv in partitions
    )
    return Count(sum(page.count or 0 for page in pages))
