"""Lists one level of the tree of keys, without reading the keys inside its folders.

A *folder* is a prefix that ends with a separator. A *child* of a prefix is a key or a folder
directly below it. The store knows only a sorted list of keys. To skip a folder, the search
continues at the first key after it.

One read for each folder would need 100 round trips for a page. The search therefore keeps a sorted
list of the children that it knows, and of the *gaps* between them that it has not read yet. Each
round trip reads both ends of the first gaps. What remains of a gap is cut at the first byte in
which its two neighbors differ:

    round 1    a00:  [a00; a1) [a1 a2) ... [a9 a99:)  a99:
    round 2    a00:  a01: [...) a09:  a10: [...) a19:  ...  a99:

The number of round trips then depends on the length of the names, and not on the number of keys.

Rule of this module: children and gaps together always cover the range. The cuts only decide how
fast the search is, and cannot cause a child to be missed.
"""

from dataclasses import dataclass
from itertools import islice, pairwise
from typing import Final

from kvorum import limits
from kvorum.codecs import encode_key
from kvorum.entry import Entry, Page
from kvorum.kv import KV

PAGE_CHILDREN: Final = 100
_GAPS_PER_ROUND: Final = 50
_CUTS_PER_GAP: Final = 16


@dataclass(frozen=True, slots=True)
class Child:
    path: bytes
    """The key, or the prefix of the folder."""

    entry: Entry[None] | None
    """None for a folder."""


@dataclass(frozen=True, slots=True)
class Level:
    """One page of the children of a prefix, in the order of their bytes."""

    children: list[Child]

    following: bytes | None
    """The `start` of the next page. None if this is the last page."""


@dataclass(frozen=True, slots=True)
class _Gap:
    start: bytes
    end: bytes | None


async def read_level(
    kv: KV, prefix: bytes, separators: bytes, *, start: bytes = b"", limit: int = PAGE_CHILDREN
) -> Level:
    """Return the children of a prefix from `start` on. Each byte of `separators` ends a folder."""

    def children_of(page: Page[None]) -> list[Child]:
        found = (_child(entry, len(prefix), separators) for entry in page)
        return list({child.path: child for child in found}.values())

    items: list[Child | _Gap] = [_Gap(max(prefix, start), end_of(prefix))]
    # One more child than the page shows tells whether there is a next page.
    while gaps := [item for item in items[: limit + 1] if isinstance(item, _Gap)]:
        del gaps[_GAPS_PER_ROUND:]
        atomic = kv.atomic()
        for gap in gaps:
            # A longer read at the front finishes a page of keys or small folders at once.
            keys = 3 * limit if gap is gaps[0] else 1
            atomic.list(start=gap.start, end=gap.end, limit=keys, keys_only=True)
            atomic.list(start=gap.start, end=gap.end, limit=1, keys_only=True, reverse=True)
        pages = iter((await atomic.commit()).results)
        for gap in gaps:
            front, back = islice(pages, 2)
            found = children_of(front)
            position = items.index(gap)
            rest = [] if front.complete else _after(found[-1], *children_of(back))
            items[position : position + 1] = [*found, *rest]
    children = [item for item in items[: limit + 1] if isinstance(item, Child)]
    return Level(children[:limit], children[limit].path if len(children) > limit else None)


def _child(entry: Entry[None], skip: int, separators: bytes) -> Child:
    key = encode_key(entry.key)
    ends = [end for separator in separators if (end := key.find(separator, skip) + 1)]
    return Child(key[: min(ends)], None) if ends else Child(key, entry)


def _after(low: Child, high: Child) -> list[Child | _Gap]:
    """Return the gaps between two children, followed by the second child."""
    if low.path == high.path:
        return []
    is_extensible = low.entry is not None and len(low.path) < limits.MAX_KEY_BYTES
    start = low.path + b"\0" if is_extensible else end_of(low.path)
    assert start is not None  # noqa: S101 - another child follows
    # The common part has no separator below the prefix, so no cut is inside a folder.
    pairs = enumerate(zip(low.path, high.path, strict=False))
    common = next((index for index, (a, b) in pairs if a != b), len(low.path))
    first = low.path[common] + 1 if common < len(low.path) else 0
    following = range(first, high.path[common] + 1)
    step = len(following) // _CUTS_PER_GAP + 1
    cuts = (high.path[:common] + bytes([byte]) for byte in following[::step])
    bounds = sorted({start, *cuts, high.path})
    return [*(_Gap(*pair) for pair in pairwise(bounds)), high]


def end_of(prefix: bytes) -> bytes | None:
    """Return the first key after all keys with the prefix. None if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None
