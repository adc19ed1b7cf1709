"""The pure rules for partitions: the hash, the partition of a range, and merged lists."""

import random
import re
from collections import Counter
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path

import pytest

from kvorum import CrossPartition, InvalidCursor, limits
from kvorum._base.protocol.merged_list import MergedList
from kvorum._base.protocol.namespaces import hash_tag, partition_of, tag_of_partition
from kvorum._base.protocol.partitions import key_of_range, key_of_rate_limit
from kvorumpb.v1.command_pb2 import KeyRange, Record
from kvorumpb.v1.kv_pb2 import ListRequest, ListResponse

PAGE = Path(__file__).parents[3] / "proto/patterns.md"


def test_the_hash_never_changes() -> None:
    """Stored data depends on it. The page has the test vectors."""
    row = r"^\| `(.+)` \| `(.+)` \| `([0-9a-f]{8})` \| (\d+) \| (\d+) \|$"
    vectors = re.findall(row, PAGE.read_text(encoding="utf-8"), re.M)
    assert len(vectors) == 8
    for key, hashed, digest, of_12, of_64 in vectors:
        assert hash_tag(key.encode()) == hashed.encode()
        assert sha256(hashed.encode()).hexdigest()[:8] == digest
        assert [partition_of(key.encode(), n) for n in (12, 64)] == [int(of_12), int(of_64)]
    assert [tag_of_partition(number, 4) for number in range(4)] == ["{26}", "{3}", "{0}", "{1}"]


@pytest.mark.parametrize(
    "key",
    [
        lambda n: b"%d" % n,
        lambda n: b"django::1:views.page.%d.en-us" % (n * 1024),
        lambda n: (n * 4096).to_bytes(8),
        lambda n: b"u%d::::::::%d" % (n, n),
    ],
    ids=["numbers", "common prefix", "binary", "repeated number"],
)
def test_the_hash_spreads_regular_keys(key: Callable[[int], bytes]) -> None:
    keys = list(map(key, range(1000, 9000)))
    for partitions in (2, 12, 16):
        sizes = Counter(partition_of(one, partitions) for one in keys)
        assert max(sizes.values()) < 1.15 * len(keys) / partitions


@pytest.mark.parametrize(
    ("start", "end", "is_in_one"),
    [
        (b"a", b"a\0", True),
        (b"a", b"a\0\0", False),
        (b"x{a}", b"x{a~", True),
        (b"x{a}:1", b"x{a}:2", True),
        (b"x{a}", b"x{a~\0", False),
        (b"x{a}", b"", False),
        (b"x{a", b"x{b", False),
        (b"{}a}", b"{}a~", False),
    ],
)
def test_a_range_is_in_one_partition(start: bytes, end: bytes, is_in_one: bool) -> None:
    assert key_of_range(KeyRange(start=start, end=end)) == (start if is_in_one else None)


def test_a_rate_limit_is_placed_by_its_subject() -> None:
    assert key_of_rate_limit(b"rate_limit:login:bob") == b"bob"
    for key in (b"rate_limit:{api}:bob", b"login:bob", b"rate_limit:login"):
        assert key_of_rate_limit(key) == key


class Partitions:
    """Answers lists like the partitions of a namespace, and counts the records that it returns."""

    def __init__(self, values: dict[bytes, bytes], count: int) -> None:
        self.returned = 0
        self.records: list[list[Record]] = [[] for _ in range(count)]
        for key in sorted(values):
            self.records[partition_of(key, count)].append(Record(key=key, value=values[key]))

    def page(self, request: ListRequest) -> ListResponse:
        merged = MergedList(request, len(self.records))
        while requests := merged.requests():
            for number, part in requests.items():
                merged.add(number, self.answer(self.records[number], part))
        return merged.response()

    def pages(self, request: ListRequest) -> list[ListResponse]:
        pages = [self.page(request)]
        while pages[-1].next_page_token:
            request.page_token = pages[-1].next_page_token
            pages.append(self.page(request))
        return pages

    def answer(self, records: list[Record], request: ListRequest) -> ListResponse:
        response = ListResponse(count=len(records) if request.count else None)
        after, size = request.after.key, 0
        for record in reversed(records) if request.reverse else records:
            if after and (record.key >= after if request.reverse else record.key <= after):
                continue
            size += len(record.value)
            is_full = len(response.records) == request.page_size or size > limits.MAX_PAGE_BYTES
            if is_full and response.records:
                response.next_page_token = "more"
                break
            response.records.append(record)
        self.returned += len(response.records)
        return response


def test_merged_pages_are_full_and_in_order() -> None:
    chance = random.Random(1)
    for _ in range(150):
        tags = chance.choice([[b""], [b"{a}"], [b"", b"{a}", b"{c}"]])
        keys = {chance.choice(tags) + b"%d" % chance.randrange(99) for _ in range(60)}
        size, reverse = chance.choice([1, 2, 7, 30, len(keys), 100]), chance.random() < 0.5
        store = Partitions(dict.fromkeys(keys, b""), chance.choice([2, 5, 12]))
        pages = store.pages(ListRequest(page_size=size, reverse=reverse, count=True))
        found = [record.key for page in pages for record in page.records]
        assert found == sorted(keys, reverse=reverse)
        assert len(pages) == -(-len(keys) // size)
        assert {(page.count, page.revision) for page in pages} == {(len(keys), -1)}


def test_merged_pages_are_limited_in_bytes() -> None:
    chance = random.Random(2)
    sizes = [0, 0, limits.MIB // 2, limits.MIB, 3 * limits.MIB]
    values = {b"%02d" % n: bytes(chance.choice(sizes)) for n in range(30)}
    values[b"15"] = bytes(5 * limits.MIB)
    pages = Partitions(values, 3).pages(ListRequest())
    assert [record.key for page in pages for record in page.records] == list(values)
    assert all(page.ByteSize() <= limits.MAX_PAGE_BYTES or len(page.records) == 1 for page in pages)


def test_a_merged_scan_reads_few_records_twice() -> None:
    store = Partitions({b"%d" % n: b"" for n in range(5000)}, 12)
    store.pages(ListRequest())
    assert store.returned < 1.5 * 5000


def test_a_merged_cursor_belongs_to_its_list() -> None:
    store = Partitions({b"a": b"", b"b": b""}, 4)
    token = store.page(ListRequest(page_size=1)).next_page_token
    for request in (
        ListRequest(page_token=token, reverse=True),
        ListRequest(page_token=token, prefix=b"a"),
        *(ListRequest(page_token=bad) for bad in (token[:-1], token + "A", "A", "ä", "!" * 40)),
    ):
        with pytest.raises(InvalidCursor):
            store.page(request)


@pytest.mark.parametrize("foreign_partition", [0, 3])
@pytest.mark.parametrize("size", [1, 2])
def test_a_foreign_key_is_never_skipped(size: int, foreign_partition: int) -> None:
    store = Partitions({b"a": b""}, 4)
    store.records[foreign_partition].append(Record(key=b"a"))
    with pytest.raises(CrossPartition, match=f"'a' was written .* partition {foreign_partition}"):
        store.pages(ListRequest(page_size=size))


def test_all_records_from_the_partition_of_a_companion_are_read_under_one_version_of_it() -> None:
    values = {b"{a}%03d" % number: b"" for number in range(200)}
    partitions, versions = Partitions(values, 8), iter([1, 2, 2, 2])
    merged = MergedList(ListRequest(index={"companion_key": b"{a}"}, page_size=100), 8)
    while requests := merged.requests():
        for number, part in requests.items():
            response = partitions.answer(partitions.records[number], part)
            assert bool(part.index.companion_key) == (number == partition_of(b"{a}", 8))
            if part.index.companion_key:
                version = next(versions)
                for record in (response.companion, *response.records):
                    record.revision = version
            merged.add(number, response)
    page = merged.response()
    assert [record.revision for record in (page.companion, *page.records)] == [2] * 101
