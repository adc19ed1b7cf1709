"""Pages of records: complete, ordered, limited in size, and equally fast at every position.

test_past.py has the tests for past revisions and snapshots.
"""

import random
from collections.abc import Callable, Iterator, Mapping, Sequence

import pytest

from kvorum import limits
from kvorum.errors import Compacted, InvalidCursor, ResultTooLarge
from kvorum_node.machine import Machine
from kvorum_node.machine.overdue import NeedsLogTime
from kvorum_node.machine.steps import after
from kvorum_node.raft.types import GroupId
from kvorumpb.v1.command_pb2 import KeyRange, Operation, Record
from kvorumpb.v1.kv_pb2 import IndexSelection, ListRequest, ListResponse
from tests.support.node.machine_disks import CountingEngine
from tools.support.commands import (
    KEYS,
    compact,
    delete,
    indexed,
    put,
    run,
    run_one,
    sweep,
    touch,
    transaction,
)

pytestmark = pytest.mark.slow

RECEIVED_BYTES = 4 * limits.MIB
"""The default maximum of a received message in all gRPC libraries."""


def _fill(machine: Machine, keys: list[bytes], value: bytes = b"v") -> None:
    run(machine, *(transaction(put(key, value)) for key in keys))


def _keys(response: ListResponse) -> list[bytes]:
    return [record.key for record in response.records]


def _pages(machine: Machine, request: ListRequest) -> Iterator[ListResponse]:
    """All pages of a list, by following the page tokens."""
    request = ListRequest.FromString(request.SerializeToString())
    while True:
        response = machine.list(request)
        yield response
        if not response.next_page_token:
            return
        request.page_token = response.next_page_token


def test_records_come_with_their_keys_in_the_order_of_their_bytes(machine: Machine) -> None:
    _fill(machine, [b"b", b"a", b"\xff", b"a\x00", b"B"])
    response = machine.list(ListRequest())
    assert _keys(response) == [b"B", b"a", b"a\x00", b"b", b"\xff"]
    assert response.revision == 5
    assert not response.next_page_token
    assert response.records[1] == Record(
        key=b"a", value=b"v", revision=2, created_revision=2, version=1
    )


def test_an_empty_store_is_one_empty_last_page(machine: Machine) -> None:
    assert machine.list(ListRequest()) == ListResponse(newest_revision=0)


@pytest.mark.parametrize(
    "prefix", [b"", b"user:", b"user:\xff", b"\xff", b"\xff\xff", b"\x00", b"none", b"user:a"]
)
@pytest.mark.parametrize("page_size", [1, 3, 100])
def test_a_prefix_selects_exactly_its_keys(machine: Machine, prefix: bytes, page_size: int) -> None:
    _fill(machine, list(KEYS))
    request = ListRequest(prefix=prefix, page_size=page_size)
    listed = [key for page in _pages(machine, request) for key in _keys(page)]
    assert listed == sorted(key for key in KEYS if key.startswith(prefix))


@pytest.mark.parametrize(
    ("start", "end"),
    [
        (b"", b""),
        (b"b", b""),
        (b"", b"user:"),
        (b"a", b"b"),
        (b"a", b"b\x00"),
        (b"user:\xff", b"user:\xff\xff\xff"),
        (b"\xff\xff\xff", b""),
        (b"m", b"m"),
    ],
)
def test_a_range_includes_its_start_and_excludes_its_end(
    machine: Machine, start: bytes, end: bytes
) -> None:
    _fill(machine, list(KEYS))
    request = ListRequest(range=KeyRange(start=start, end=end), page_size=2)
    listed = [key for page in _pages(machine, request) for key in _keys(page)]
    assert listed == sorted(key for key in KEYS if start <= key and (not end or key < end))


@pytest.mark.parametrize(
    ("count", "page_size", "sizes"),
    [(10, 5, [5, 5]), (11, 5, [5, 5, 1]), (9, 5, [5, 4]), (5, 5, [5]), (1, 1, [1]), (2, 1, [1, 1])],
)
def test_a_full_last_page_says_that_it_is_the_last(
    machine: Machine, count: int, page_size: int, sizes: list[int]
) -> None:
    _fill(machine, [b"k%03d" % number for number in range(count)])
    pages = list(_pages(machine, ListRequest(prefix=b"k", page_size=page_size)))
    assert [len(page.records) for page in pages] == sizes


def test_the_default_page_size(machine: Machine) -> None:
    _fill(machine, [b"k%05d" % number for number in range(limits.DEFAULT_PAGE_RECORDS + 1)])
    sizes = [len(page.records) for page in _pages(machine, ListRequest())]
    assert sizes == [limits.DEFAULT_PAGE_RECORDS, 1]


def test_the_largest_page_size(machine: Machine) -> None:
    _fill(machine, [b"k%05d" % number for number in range(limits.MAX_PAGE_RECORDS + 1)])
    request = ListRequest(page_size=limits.MAX_PAGE_RECORDS)
    assert [len(page.records) for page in _pages(machine, request)] == [limits.MAX_PAGE_RECORDS, 1]


def test_a_page_ends_before_it_is_too_large(machine: Machine) -> None:
    value = bytes(limits.MAX_PAGE_BYTES // 4)
    _fill(machine, [b"k%d" % number for number in range(7)], value)
    pages = list(_pages(machine, ListRequest()))
    assert [len(page.records) for page in pages] == [3, 3, 1]
    assert all(page.ByteSize() < limits.MAX_PAGE_BYTES for page in pages)


@pytest.mark.parametrize(("count", "key_bytes", "value_bytes"), [(10_000, 5, 420), (600, 8192, 0)])
def test_a_page_is_no_larger_than_clients_receive_by_default(
    machine: Machine, count: int, key_bytes: int, value_bytes: int
) -> None:
    """This includes the overhead of the message."""
    entry = indexed("index", bytes(limits.MAX_INDEX_VALUE_BYTES if key_bytes > 5 else 1))
    keys = [b"%05d" % number + bytes(key_bytes - 5) for number in range(count)]
    puts = [transaction(put(key, bytes(value_bytes), entries=[entry])) for key in keys]
    run(machine, *puts)
    for selection in ({}, {"index": IndexSelection(index="index")}):
        request = ListRequest(page_size=limits.MAX_PAGE_RECORDS, **selection)
        first = machine.list(request)
        assert first.next_page_token
        assert 0.95 * RECEIVED_BYTES < first.ByteSize() <= RECEIVED_BYTES


def test_a_record_larger_than_a_page_is_a_page_alone(machine: Machine) -> None:
    _fill(machine, [b"a", b"c", b"d"])
    _fill(machine, [b"b"], bytes(limits.MAX_PAGE_BYTES + 1))
    assert [_keys(page) for page in _pages(machine, ListRequest())] == [
        [b"a"],
        [b"b"],
        [b"c", b"d"],
    ]


def test_unchanged_keys_are_neither_skipped_nor_repeated(machine: Machine) -> None:
    _fill(machine, [b"b", b"d", b"f", b"h"])
    first = machine.list(ListRequest(page_size=2))
    run_one(machine, put(b"a"), delete(b"d"), put(b"d\x00"), put(b"e"), delete(b"h"))
    second = machine.list(ListRequest(page_size=9, page_token=first.next_page_token))
    assert _keys(first) + _keys(second) == [b"b", b"d", b"d\x00", b"e", b"f"]
    assert (first.revision, second.revision) == (4, 5)


def test_a_page_may_follow_with_another_size(machine: Machine) -> None:
    _fill(machine, [b"a", b"b", b"c", b"d"])
    first = machine.list(ListRequest(page_size=1))
    second = machine.list(ListRequest(page_size=2, page_token=first.next_page_token))
    assert _keys(second) == [b"b", b"c"]


def test_a_token_goes_on_after_a_key_of_the_largest_size(machine: Machine) -> None:
    longest = b"k" * limits.MAX_KEY_BYTES
    _fill(machine, [longest, b"z"])
    assert [_keys(page) for page in _pages(machine, ListRequest(page_size=1))] == [
        [longest],
        [b"z"],
    ]


def test_a_token_of_another_selection_is_refused(machine: Machine) -> None:
    _fill(machine, [b"a1", b"a2", b"b1", b"b2"])
    token = machine.list(ListRequest(prefix=b"a", page_size=1)).next_page_token
    with pytest.raises(InvalidCursor, match="another prefix, range or index"):
        machine.list(ListRequest(prefix=b"b", page_token=token))
    with pytest.raises(InvalidCursor, match="another prefix, range or index"):
        machine.list(ListRequest(page_token=token))
    same = ListRequest(range=KeyRange(start=b"a", end=b"b"), page_token=token)
    assert _keys(machine.list(same)) == [b"a2"]


# Order, and omitted fields.


@pytest.mark.parametrize("page_size", [1, 3, 100])
@pytest.mark.parametrize("prefix", [b"", b"user:", b"user:\xff", b"\xff\xff", b"none"])
def test_a_reverse_list(machine: Machine, prefix: bytes, page_size: int) -> None:
    _fill(machine, list(KEYS))
    request = ListRequest(prefix=prefix, page_size=page_size, reverse=True)
    pages = list(_pages(machine, request))
    listed = [key for page in pages for key in _keys(page)]
    assert listed == sorted((key for key in KEYS if key.startswith(prefix)), reverse=True)
    assert all(len(page.records) == page_size for page in pages[:-1])


def test_keys_only_leaves_out_values_and_metadata_and_nothing_else(machine: Machine) -> None:
    value = bytes(limits.MAX_PAGE_BYTES)
    entries = [indexed("email", b"a@b", unique=True)]
    written = put(b"a", value, ttl_ms=5, metadata=b"m", entries=entries)
    run_one(machine, written, put(b"b", value), log_time_ms=10)
    page = machine.list(ListRequest(keys_only=True))
    assert page.records[0] == Record(
        key=b"a",
        revision=1,
        created_revision=1,
        version=1,
        expire_time_ms=15,
        update_time_ms=10,
        index_entries=entries,
    )
    assert _keys(page) == [b"a", b"b"]  # The values would not fit on one page.


def test_expired_records_are_skipped(machine: Machine) -> None:
    _fill(machine, [b"b"])
    run_one(machine, put(b"a", ttl_ms=5), put(b"c", ttl_ms=10), log_time_ms=100)
    request = ListRequest(page_size=1, count=True)

    def listed() -> list[tuple[list[bytes], int]]:
        return [(_keys(page), page.count) for page in _pages(machine, request)]

    run(machine, log_time_ms=104)
    assert listed() == [([b"a"], 3), ([b"b"], 3), ([b"c"], 3)]
    run(machine, log_time_ms=105)
    assert listed() == [([b"b"], 2), ([b"c"], 2)]
    run(machine, log_time_ms=110)
    assert listed() == [([b"b"], 1)]


def test_all_pages_of_a_snapshot_agree_on_what_has_expired(machine: Machine) -> None:
    run_one(machine, put(b"a"), put(b"b", ttl_ms=5), put(b"c", ttl_ms=10), log_time_ms=100)
    request = ListRequest(page_size=1, snapshot=True)
    run(machine, log_time_ms=105)
    first = machine.list(request)
    assert (_keys(first), first.log_time_ms) == ([b"a"], 105)
    run(machine, log_time_ms=200)
    request.page_token = first.next_page_token
    for swept in (False, True):
        if swept:
            sweep(machine)
        second = machine.list(request)
        assert (_keys(second), second.log_time_ms) == ([b"c"], 105)
        assert not second.next_page_token


def test_a_token_of_a_snapshot_says_its_revision(machine: Machine) -> None:
    _fill(machine, [b"a", b"b", b"c"])
    request = ListRequest(page_size=1, snapshot=True, revision=2)
    request.page_token = machine.list(request).next_page_token
    assert _keys(machine.list(request)) == [b"b"]
    request.revision = 0
    assert _keys(machine.list(request)) == [b"b"]
    request.revision = 3
    with pytest.raises(InvalidCursor, match="a snapshot at revision 2, not 3"):
        machine.list(request)


# Changes between pages.


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("by_index", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_random_writes_do_not_skip_or_repeat_unchanged_keys(
    machine: Machine, seed: int, by_index: bool, reverse: bool
) -> None:
    source = random.Random(seed)

    def write(key: bytes) -> Operation:
        return put(key, entries=[indexed("last", key[-1:])])

    for key in KEYS:
        run_one(machine, write(key))
    request = ListRequest(page_size=2, reverse=reverse)
    if by_index:
        request.index.index = "last"
    stayed, found = set(KEYS), []
    for page in _pages(machine, request):
        found.extend(_keys(page))
        for key in source.sample(KEYS, 3):
            if source.random() < 0.3:
                run_one(machine, delete(key))
                stayed.discard(key)
            else:
                run_one(machine, write(key))
    assert len(found) == len(set(found))
    assert set(found) >= stayed


# Lists by index.


def _fill_index(machine: Machine, index: str, values: Mapping[bytes, Sequence[bytes]]) -> None:
    for key, of_key in values.items():
        run_one(machine, put(key, b"v" + key, entries=[indexed(index, each) for each in of_key]))


INDEXED = {
    b"k1": [b"a", b"b"],
    b"k2": [b"a\0", b""],
    b"k3": [b"a", b"\xff"],
    b"k0": [b"a", b"a\0\1", b"ab"],
    b"k": [b"\0", b"\0\xff"],
}


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize(
    ("selected", "wanted"),
    [
        (IndexSelection(), lambda value: True),
        (IndexSelection(value=b"a"), lambda value: value == b"a"),
        (IndexSelection(value=b""), lambda value: value == b""),
        (IndexSelection(value=b"\0"), lambda value: value == b"\0"),
        (IndexSelection(value=b"nothing"), lambda value: False),
        (IndexSelection(prefix=b"a"), lambda value: value.startswith(b"a")),
        (IndexSelection(prefix=b"a\0"), lambda value: value.startswith(b"a\0")),
        (IndexSelection(prefix=b"\xff"), lambda value: value.startswith(b"\xff")),
        (IndexSelection(range=KeyRange(start=b"a", end=b"ab")), lambda v: b"a" <= v < b"ab"),
        (IndexSelection(range=KeyRange(start=b"a\0")), lambda value: value >= b"a\0"),
        (IndexSelection(range=KeyRange(end=b"a")), lambda value: value < b"a"),
    ],
    # Test workers must use the same names, so the name cannot contain the address of a function.
    ids=lambda one: None if callable(one) else str(one),
)
@pytest.mark.parametrize("distinct", [False, True])
def test_a_list_by_index(
    machine: Machine,
    selected: IndexSelection,
    wanted: Callable[[bytes], bool],
    *,
    reverse: bool,
    distinct: bool,
) -> None:
    _fill_index(machine, "i", INDEXED)
    _fill_index(machine, "i2", {b"other": [b"a", b"b"]})
    request = ListRequest(index=selected, reverse=reverse, count=True)
    request.index.index, request.index.distinct = "i", distinct
    expected = sorted(
        ((value, key) for key, values in INDEXED.items() for value in values if wanted(value)),
        reverse=reverse,
    )
    if distinct:
        keys = [key for _, key in expected]
        expected = [row for at, row in enumerate(expected) if keys.index(row[1]) == at]
    for page_size in (1, 2, 100):
        request.page_size = page_size
        pages = list(_pages(machine, request))
        assert [
            (value, record.key)
            for page in pages
            for value, record in zip(page.index_values, page.records, strict=True)
        ] == expected
        assert all(record.value == b"v" + record.key for page in pages for record in page.records)
        assert {page.count for page in pages} == {len(expected)}
        assert len(pages) == max(1, -(-len(expected) // page_size))


def test_an_index_follows_its_records(machine: Machine) -> None:
    request = ListRequest(index=IndexSelection(index="i"), count=True)

    def found() -> tuple[list[tuple[bytes, bytes]], int]:
        page = machine.list(request)
        keys = _keys(page)
        return list(zip(page.index_values, keys, strict=True)), page.count

    run_one(machine, put(b"a", ttl_ms=5, entries=[indexed("i", b"1", unique=True)]))
    run_one(machine, put(b"b", entries=[indexed("i", b"2"), indexed("j", b"2")]))
    assert found() == ([(b"1", b"a"), (b"2", b"b")], 2)
    run_one(machine, put(b"b", entries=[indexed("i", b"0")]))
    assert found() == ([(b"0", b"b"), (b"1", b"a")], 2)
    run(machine, log_time_ms=5)  # The record has expired, but its index entry is still stored.
    assert found() == ([(b"0", b"b")], 1)
    run_one(machine, put(b"a", entries=[indexed("i", b"3")]))
    assert found() == ([(b"0", b"b"), (b"3", b"a")], 2)
    run_one(machine, delete(b"b"), delete(b"a"))
    assert found() == ([], 0)


def test_the_companion_has_the_revision_and_the_time_of_the_page(machine: Machine) -> None:
    request = ListRequest(index=IndexSelection(index="i", companion_key=b"c"), keys_only=True)
    _fill_index(machine, "i", INDEXED)
    assert machine.list(request).companion == Record(key=b"c")

    run_one(machine, put(b"c", large := b"old" * 100_000))
    listing = machine.begin_list(request, page := ListResponse())
    while not listing.step(after(1)):
        run_one(machine, put(b"c", b"new", ttl_ms=5))
    assert (page.companion.value, page.companion.revision) == (large, page.revision)

    with pytest.raises(NeedsLogTime):
        machine.begin_list(request, ListResponse(), now_ms=5)
    run(machine, log_time_ms=5)
    assert machine.list(request).companion == Record(key=b"c")


def test_the_companion_takes_room_in_the_page(machine: Machine) -> None:
    request = ListRequest(index=IndexSelection(index="i", companion_key=b"c"))
    for key in (b"a", b"b", b"c", b"d"):
        run_one(machine, put(key, bytes(limits.MIB), entries=[indexed("i", key)]))
    assert [_keys(page) for page in _pages(machine, request)] == [[b"a", b"b"], [b"c", b"d"]]
    run_one(machine, put(b"c", bytes(limits.MAX_PAGE_BYTES)))
    with pytest.raises(ResultTooLarge):
        machine.list(request)


@pytest.mark.parametrize("page_size", [1, 2, 100])
def test_the_count_of_a_collection_leaves_out_other_keys(machine: Machine, page_size: int) -> None:
    _fill(machine, [b"u:", b"u:1", b"u:1:profile", b"u:2", b"u::", b"v:1"])
    _fill_index(machine, "u:city", {b"u:3:old": [b"Rome"]})
    _fill_index(machine, "other", {b"u:4:note": [b"Rome"]})
    run_one(machine, put(b"u:5", ttl_ms=5))
    run(machine, log_time_ms=5)
    request = ListRequest(prefix=b"u:", count_collection=True, page_size=page_size, snapshot=True)
    pages = []
    for page in _pages(machine, request):
        pages.append(page)
        run_one(machine, delete(b"u:2"), put(b"u:9"))
    assert sum(page.count for page in pages) == 4
    assert len(pages) == -(-7 // page_size)
    assert not any(page.records for page in pages)


def test_a_token_of_another_index_is_refused(machine: Machine) -> None:
    _fill_index(machine, "i", INDEXED)
    request = ListRequest(index=IndexSelection(index="i"), page_size=1)
    request.page_token = machine.list(request).next_page_token
    request.index.index = "j"
    with pytest.raises(InvalidCursor, match="another prefix, range or index"):
        machine.list(request)
    with pytest.raises(InvalidCursor, match="another prefix, range or index"):
        machine.list(ListRequest(page_token=request.page_token))


# Steps.


def _steps(
    machine: Machine,
    request: ListRequest,
    meanwhile: Callable[[], object] = lambda: None,
    rows: int = 10,
) -> tuple[ListResponse, int]:
    """The response, and the number of steps. `meanwhile` is called between the steps."""
    response = ListResponse()
    listing = machine.begin_list(request, response)
    steps = 1
    while not listing.step(after(rows)):
        meanwhile()
        steps += 1
    return response, steps


def _every_way(machine: Machine) -> list[ListRequest]:
    """All kinds of lists of all records, with a count."""
    by_index = ListRequest(index=IndexSelection(index="i"))
    kinds = [
        ListRequest(),
        ListRequest(revision=machine.revision),
        ListRequest(snapshot=True),
        by_index,
    ]
    for kind in kinds:
        kind.page_size, kind.count = 3, True
    backwards = [ListRequest.FromString(kind.SerializeToString()) for kind in kinds]
    for kind in backwards:
        kind.reverse = True
    return kinds + backwards


def test_a_count_takes_several_steps_at_one_revision(machine: Machine) -> None:

    def write(key: bytes) -> Operation:
        return put(key, ttl_ms=1_000_000, entries=[indexed("i", key[-2:])])

    run(machine, *(transaction(write(b"k%03d" % number)) for number in range(95)))
    source = random.Random(1)

    def meanwhile() -> None:
        key = b"k%03d" % source.randrange(130)
        operation = source.choice((write(key), delete(key), touch(key, 1)))
        run_one(machine, operation, log_time_ms=machine.log_time_ms + 1)
        if source.random() < 0.3:
            sweep(machine)

    for request in _every_way(machine):
        expected = machine.list(request)
        response, steps = _steps(
            machine, request, meanwhile, 10 if request.HasField("index") else 1
        )
        assert response == expected
        assert response.count >= 50
        assert steps > (response.count // 10 if request.HasField("index") else 1)


def test_a_page_continues_in_the_next_step_after_many_expired_records(machine: Machine) -> None:
    keys = [b"k%03d" % number for number in range(100)]
    entries = [indexed("i", b"same")]
    run(machine, *(transaction(put(key, ttl_ms=5, entries=entries)) for key in keys))
    _fill(machine, [b"k050x", b"k090x"])
    run_one(machine, put(b"k050x", entries=entries), put(b"k090x", entries=entries))
    run(machine, log_time_ms=5)
    for request in _every_way(machine):
        if request.revision:
            continue  # A past revision shows expired records that were not deleted yet.
        request.count = False
        response, steps = _steps(machine, request, lambda: sweep(machine, 1))
        expected = [b"k050x", b"k090x"]
        assert _keys(response) == (expected[::-1] if request.reverse else expected)
        assert 3 <= steps <= 12


def test_a_list_ends_when_its_revision_is_compacted(machine: Machine) -> None:
    entries = [indexed("i", b"same")]
    run(machine, *(transaction(put(b"k%03d" % at, entries=entries)) for at in range(50)))
    requests = _every_way(machine)
    lists = [machine.begin_list(request, ListResponse()) for request in requests]
    assert not any(begun.step(after(3)) for begun in lists)
    run_one(machine, put(b"new", entries=entries))
    compact(machine, machine.revision)
    for request, begun in zip(requests, lists, strict=True):
        with pytest.raises(Compacted) as raised:
            begun.step(after(3))
        assert raised.value.oldest_revision == machine.revision
        assert begun.is_of_newest == (not request.revision and not request.snapshot)


# The cost of lists.


@pytest.mark.parametrize("by_index", [False, True])
@pytest.mark.parametrize("reverse", [False, True])
def test_a_page_reads_only_one_more_record_than_it_returns(reverse: bool, by_index: bool) -> None:
    engine = CountingEngine()
    machine = Machine(engine, GroupId(1))
    keys = [b"k%05d" % number for number in range(1000)]
    run(machine, *(transaction(put(key, entries=[indexed("i", key)])) for key in keys))
    request = ListRequest(page_size=10, reverse=reverse)
    if by_index:
        request.index.index = "i"
    scanned = []
    engine.scanned = 0
    for _ in _pages(machine, request):
        scanned.append(engine.scanned)
        engine.scanned = 0
    assert scanned == [11] * 99 + [10]
