"""Iterators for threads pass their items in batches, and otherwise behave as without batches."""

import asyncio
import itertools
import threading
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from contextlib import closing
from typing import Any
from unittest.mock import Mock

import pytest

import kvorum
from kvorum import Closed, DecodeError, IndexEntry, LimitExceeded, SyncKV, toolkit
from kvorum.limits import KIB
from kvorum.patterns import sync as patterns
from kvorum.toolkit import CallingThread
from kvorum.toolkit import _batches as batches

ITEMS = 500
FEW = 20
"""Groups of 1, 2, 4 and so on items need about ten switches between the threads."""


@pytest.fixture
def kv() -> Iterator[SyncKV]:
    with kvorum.open_sync("memory:", timeout=30) as kv:
        yield kv


@pytest.fixture
def switches(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """One item for each switch between the threads. No group ends because the machine is slow."""
    found: list[object] = []

    def count(owner: type, name: str) -> None:
        method = getattr(owner, name)

        def counted(self: object, work: object, **options: object) -> object:
            found.append(work)
            return method(self, work, **options)

        monkeypatch.setattr(owner, name, counted)

    count(CallingThread, "_run_in_thread")
    count(SyncKV, "run")
    monkeypatch.setattr(batches, "DELAY_SECONDS", 60)
    return found


def test_patterns_take_and_return_items_in_batches(kv: SyncKV, switches: list[object]) -> None:
    keys = [f"user:{number:03}" for number in range(ITEMS)]
    users = patterns.Collection(kv, "user", indexes={"city": patterns.Index("city")})
    calls: dict[str, Callable[[], int]] = {
        "put": lambda: (
            patterns.batch_put(
                kv, (patterns.Put(key, {"city": "Rome"}, index_entries=()) for key in keys)
            ).done
        ),
        "get": lambda: len(patterns.batch_get(kv, iter(keys)).found),
        "scan": lambda: len(list(users.scan())),
        "verify": lambda: len(list(users.verify())),
        "delete": lambda: patterns.batch_delete(kv, iter(keys), atomic=True).changed,
    }
    for name, call in calls.items():
        switches.clear()
        assert call() == ITEMS
        assert 0 < len(switches) < FEW, name
    switches.clear()
    patterns.chunked.put(kv, "file", (b"x" for _ in range(ITEMS)))
    assert 0 < len(switches) < FEW
    assert patterns.chunked.get(kv, "file") == b"x" * ITEMS


def test_a_generator_can_reuse_its_objects_and_call_the_store(kv: SyncKV) -> None:
    def rows() -> Iterator[patterns.Put]:
        row: dict[str, int] = {}
        entries: Any = []
        for number in range(50):
            row["n"] = kv.add("count") if number % 10 == 0 else 0
            entries[:] = [IndexEntry("number", str(number))]
            yield patterns.Put(f"row:{number:02}", row, index_entries=entries)

    def parts() -> Iterator[Any]:
        buffer = bytearray(1)
        for buffer[0] in range(50):
            yield buffer

    patterns.batch_put(kv, rows(), atomic=True)
    written = list(kv.scan("row:"))
    assert [entry.value["n"] for entry in written[::10]] == [1, 2, 3, 4, 5]
    assert [entry.index_entries[0].value for entry in written] == list(map(str, range(50)))
    patterns.chunked.put(kv, "file", parts())
    assert patterns.chunked.get(kv, "file") == bytes(range(50))


def test_items_are_written_while_the_generator_waits_and_before_its_error(kv: SyncKV) -> None:
    def items() -> Iterator[tuple[str, int]]:
        with kv.watch("k:") as watch:
            yield from ((f"k:{number}", number) for number in range(5))
            assert [next(watch).key for _ in range(3)] == ["k:2", "k:3", "k:4"]
        yield from (("k:5", 5), ("k:6", 6))
        raise LookupError("no more")

    with pytest.raises(LookupError, match="no more"):
        patterns.batch_put(kv, items(), skip=2)
    assert [entry.value for entry in kv.scan("k:")] == [2, 3, 4, 5, 6]


def test_an_iterable_is_started_in_the_thread_of_the_caller(kv: SyncKV) -> None:
    """A QuerySet of Django runs its query in `__iter__`, and refuses that in an event loop."""

    class Query:
        def __iter__(self) -> Iterator[tuple[str, int]]:
            return iter([("thread", threading.get_ident())])

    patterns.batch_put(kv, Query())
    assert [entry.value for entry in kv.scan()] == [threading.get_ident()]


@pytest.mark.usefixtures("switches")
@pytest.mark.parametrize(("size_bytes", "most"), [(1, 1024 + 512), (128 * KIB, 256 + 2)])
def test_little_is_read_ahead_of_an_endless_generator(
    kv: SyncKV, size_bytes: int, most: int
) -> None:
    numbers = itertools.count()
    items = ((f"k:{number}", bytes(size_bytes)) for number in numbers)
    with pytest.raises(LimitExceeded):
        patterns.batch_put(kv, items, atomic=True, type="bytes")
    assert next(numbers) <= most


def test_a_pattern_of_a_user_gets_one_item_at_a_time(kv: SyncKV) -> None:
    numbers, thread = itertools.count(), CallingThread(kv)
    items = thread.iterable(numbers)
    assert [thread.run(lambda _: anext(items))] == [0]
    assert next(numbers) == 1


def test_items_are_returned_while_the_iterator_waits_and_it_is_closed(kv: SyncKV) -> None:
    closed = threading.Event()

    async def numbers() -> AsyncIterator[int]:
        try:
            for number in range(5):
                yield number
            await asyncio.Event().wait()
        finally:
            closed.set()

    items = toolkit.iterate_ahead(kv, numbers())
    assert isinstance(items, Generator)
    assert list(itertools.islice(items, 5)) == [0, 1, 2, 3, 4]
    items.close()
    assert closed.wait(30)


def test_a_scan_returns_the_records_before_an_error(kv: SyncKV) -> None:
    patterns.batch_put(kv, {f"user:{number}": {} for number in range(5)})
    kv.put("user:5", b"\xff", type="bytes")
    found = patterns.Collection(kv, "user").scan()
    assert [next(found).key for _ in range(5)] == list("01234")
    with pytest.raises(DecodeError):
        next(found)


def test_a_worker_takes_no_job_ahead(kv: SyncKV) -> None:
    queue = patterns.Queue(kv, "mail")
    for number in range(5):
        queue.put(number)
    jobs = queue.consume()
    assert isinstance(jobs, Generator)
    with closing(jobs):
        assert [job.value for job in itertools.islice(jobs, 2)] == [0, 1]
        with closing(queue.consume()) as others:
            assert next(others).value == 2


def test_a_watch_takes_the_received_changes_together(sync_kv: SyncKV) -> None:
    since = sync_kv.put("other", 0)
    revisions = [sync_kv.put("k", number) for number in range(40)]
    with sync_kv.watch("k", since=since) as watch:
        watch._call = call = Mock(wraps=watch._call)
        for revision in revisions[:20]:
            assert next(watch).revision == watch.revision == revision
        for revision, changes in zip(revisions[20:30], watch.revisions(), strict=False):
            assert changes.revision == watch.revision == revision
        assert call.call_count < 10
    with pytest.raises(Closed):
        list(watch)
