"""Batches, atomic and in bulk: results, errors, limits, and continuing after an interruption."""

import asyncio
import gc
import itertools
import random
import weakref
from collections.abc import AsyncIterator, Awaitable, Iterator
from typing import Any
from unittest.mock import patch

import pytest

import kvorum
from kvorum import (
    KV,
    BatchIncomplete,
    BatchInterrupted,
    Closed,
    Codec,
    DecodeError,
    IndexEntry,
    InvalidArgument,
    LimitExceeded,
    ResultTooLarge,
    UniqueViolation,
    limits,
)
from kvorum.patterns import BatchProgress, BatchResult, Put, batch_delete, batch_get, batch_put
from kvorum.patterns import batch as module
from tests.support.client.round_trips import RoundTrips
from tests.support.client.targets import on_every_kind
from tests.support.eventually import eventually

pytestmark = pytest.mark.slow


def numbered(count: int, first: int = 0) -> Iterator[tuple[str, int]]:
    for number in range(first, first + count):
        yield f"k{number:06}", number


class Heard:
    """Collects the reports of a batch."""

    def __init__(self) -> None:
        self.told: list[BatchProgress] = []

    async def __call__(self, progress: BatchProgress) -> None:
        self.told.append(progress)

    @property
    def positions(self) -> list[int]:
        return [result.position for one in self.told for result in one.results]


async def test_many_keys_are_read_at_one_revision_in_one_round_trip(
    kv: KV, round_trips: RoundTrips
) -> None:
    await kv.put("null", None)
    revision = await kv.put("b", 2)
    round_trips.reset()
    batch = await batch_get(kv, ["b", "absent", b"null", "b"])
    assert round_trips.count == 1
    assert batch.revision == revision
    assert list(batch.entries) == ["b", "absent", "null"]
    assert batch.missing == ("absent",)
    assert {key: entry.value for key, entry in batch.found.items()} == {"b": 2, "null": None}


@on_every_kind
async def test_readers_see_an_atomic_batch_completely_or_not_at_all(kv: KV) -> None:
    keys = [f"k{number}" for number in range(50)]

    async def write(value: int) -> None:
        await batch_put(kv, dict.fromkeys(keys, value), atomic=True)

    async def read() -> set[int]:
        return {entry.value for entry in (await batch_get(kv, keys)).found.values()}

    await write(0)
    writing = asyncio.gather(*(write(value) for value in range(1, 20)))
    assert {len(await read()) for _ in range(20)} == {1}
    await writing


async def test_empty_batches_do_nothing(kv: KV, round_trips: RoundTrips) -> None:
    read = await batch_get(kv, [])
    assert (read.found, read.missing, read.revision) == ({}, (), -1)
    for write, atomic in itertools.product((batch_put, batch_delete), (False, True)):
        assert (await write(kv, [], atomic=atomic)).done == 0
    assert round_trips.count == 0


async def test_a_read_beyond_its_limit_is_refused(kv: KV, round_trips: RoundTrips) -> None:
    with pytest.raises(LimitExceeded, match="several calls of batch_get") as raised:
        await batch_get(kv, (f"{number}" for number in range(1025)))
    assert raised.value.metadata["limit"] == "MAX_TRANSACTION_OPERATIONS"
    assert round_trips.count == 0
    assert len((await batch_get(kv, [f"{number}" for number in range(1024)])).missing) == 1024


async def test_entries_that_are_too_large_together_are_refused(memory: KV) -> None:
    for key in "ab":
        await memory.put(key, b"\0" * 20 * limits.MIB, type="bytes")
    with pytest.raises(ResultTooLarge):
        await batch_get(memory, [*"ab"], type="bytes")
    with pytest.raises(DecodeError):
        await batch_get(memory, [*"a"])


async def test_an_atomic_batch_has_one_revision_or_writes_nothing(
    kv: KV, round_trips: RoundTrips
) -> None:
    await kv.get("warm up")
    round_trips.reset()
    result = await batch_put(kv, dict(numbered(1000)), atomic=True)
    assert round_trips.count == 1
    assert result == BatchResult(done=1000, changed=1000, revision=result.revision)
    entries = [entry async for entry in kv.scan("k")]
    assert [(entry.key, entry.value) for entry in entries] == list(numbered(1000))
    assert {entry.revision for entry in entries} == {result.revision}
    mail = (IndexEntry("mail", "a@b", unique=True),)
    with pytest.raises(UniqueViolation):
        await batch_put(kv, [Put(key, 1, index_entries=mail) for key in "xy"], atomic=True)
    assert (await batch_get(kv, [*"xy"])).missing == ("x", "y")
    deleted = await batch_delete(kv, ["k000000", "absent", "k000001"], atomic=True)
    assert (deleted.done, deleted.changed) == (3, 2)


async def test_an_atomic_batch_beyond_its_limit_sends_nothing(
    kv: KV, round_trips: RoundTrips
) -> None:
    taken = 0

    def endless() -> Iterator[tuple[str, int]]:
        nonlocal taken
        while True:
            yield f"{taken}", taken
            taken += 1

    with pytest.raises(LimitExceeded) as raised:
        await batch_put(kv, endless(), atomic=True)
    assert raised.value.metadata == {
        "limit": "MAX_TRANSACTION_OPERATIONS",
        "maximum": "1024",
        "actual": "1025",
    }
    with pytest.raises(LimitExceeded):
        await batch_delete(kv, (key for key, _ in numbered(1025)), atomic=True)
    large = b"\0" * 20 * limits.MIB
    with pytest.raises(LimitExceeded) as raised:
        await batch_put(kv, [("a", large), ("b", large)], atomic=True, type="bytes")
    assert raised.value.metadata["limit"] == "MAX_TRANSACTION_BYTES"
    wrong: list[Any] = [[("a", 1), ("a", 2)], [("a", float("nan"))], ["ab"], [("", 1)]]
    for items in wrong:
        with pytest.raises(InvalidArgument):
            await batch_put(kv, items, atomic=True)
    assert round_trips.count == 0
    assert (await batch_put(kv, {}, atomic=True)).done == 0


@on_every_kind
async def test_a_bulk_load_needs_few_round_trips(kv: KV, round_trips: RoundTrips) -> None:
    heard = Heard()
    result = await batch_put(kv, numbered(2000), on_progress=heard)
    assert result == BatchResult(done=2000, changed=2000, revision=result.revision)
    assert heard.positions == list(range(2000))
    assert heard.told[-1].done == 2000
    assert all(one.results[-1].position + 1 == one.done for one in heard.told)
    assert round_trips.count <= 2000 // module.CHUNK_ITEMS + 3
    assert [entry.value async for entry in kv.scan("k")] == list(range(2000))
    round_trips.reset()
    deleted = await batch_delete(kv, (key for key, _ in numbered(2100)), on_progress=heard)
    assert (deleted.done, deleted.changed, deleted.failed) == (2100, 2000, 0)
    assert round_trips.count <= 2100 // module.CHUNK_ITEMS + 3
    assert (await kv.list("k")).entries == ()


async def test_items_can_have_all_options_of_a_put(kv: KV) -> None:
    index = (IndexEntry("city", "Bonn"),)
    items: list[Put | tuple[str, int]] = [
        Put("a", 1, ttl=50),
        Put("b", 2, metadata=b"m", index_entries=index),
        ("c", 3),
    ]
    await batch_put(kv, items, ttl=500)
    found = (await batch_get(kv, [*"abc"])).found
    lives = [entry.expires_at and entry.expires_at - entry.updated_at for entry in found.values()]
    assert [life.total_seconds() for life in lives if life] == [50, 500, 500]
    assert (found["b"].metadata, found["b"].index_entries) == (b"m", index)
    await batch_put(kv, {"t": "text"}, type="text")
    assert (await batch_get(kv, ["t"], type="bytes")).found["t"].value == b"text"


async def test_an_item_that_cannot_be_written_fails_alone(kv: KV) -> None:
    await kv.put("owner", 1, index_entries=[IndexEntry("mail", "17", unique=True)])
    heard = Heard()

    def items() -> Iterator[Any]:
        for number in range(1000):
            match number:
                case 100:
                    yield "nan", float("nan")
                case 200:
                    yield "", 1
                case 300:
                    yield 5
                case 400:
                    yield Put("metadata", 1, metadata=b"\0" * 5000)
                case _:
                    mail = IndexEntry("mail", f"{number}", unique=True)
                    yield Put(f"user:{number}", number, index_entries=(mail,))

    result = await incomplete(batch_put(kv, items(), on_progress=heard))
    assert (result.done, result.changed, result.failed) == (1000, 995, 5)
    failures = {one.position: (one.key, type(one.error)) for one in result.failures}
    assert failures == {
        17: ("user:17", UniqueViolation),
        100: ("nan", InvalidArgument),
        200: ("", InvalidArgument),
        300: ("", InvalidArgument),
        400: ("metadata", LimitExceeded),
    }
    assert heard.positions == list(range(1000))
    told = [one for each in heard.told for one in each.results if not one]
    assert told == result.failures
    assert heard.told[-1].failed == 5
    assert len([entry async for entry in kv.scan("user:")]) == 995


async def incomplete(batch: Awaitable[module.BatchResult]) -> Any:
    with pytest.raises(BatchIncomplete) as raised:
        await batch
    return raised.value.result


async def test_the_number_of_failures_in_a_result_is_limited(memory: KV) -> None:
    result = await incomplete(batch_put(memory, ((f"k{at}", {at}) for at in range(3000))))
    assert (result.failed, len(result.failures)) == (3000, module.MAX_KEPT_FAILURES)


async def test_items_with_the_same_key_are_written_in_their_order(kv: KV) -> None:
    items = [(f"k{number % 7}" if number % 3 else f"x{number}", number) for number in range(1000)]
    chance, carry = random.Random(7), kv._backend.call

    async def overtaking(call: Any, *, timeout_seconds: float) -> Any:
        """Delay earlier calls, like retries do."""
        await asyncio.sleep(chance.choice((0, 0, 0.005)))
        return await carry(call, timeout_seconds=timeout_seconds)

    with patch.object(kv._backend, "call", overtaking):
        result = await batch_put(kv, items, in_flight=16)
    assert result.changed == 1000
    expected = dict(items)
    for key in (f"k{number}" for number in range(7)):
        entry = await kv.get(key)
        assert entry is not None
        assert entry.value == expected[key]
        assert entry.version == sum(1 for one, _ in items if one == key)


async def test_large_values_make_small_chunks(kv: KV) -> None:
    sizes, carry = [], kv._backend.call

    async def measuring(call: Any, *, timeout_seconds: float) -> Any:
        sizes.append((call.ByteSize(), len(call.txn.transaction.operations)))
        return await carry(call, timeout_seconds=timeout_seconds)

    value = b"\0" * 200_000
    with patch.object(kv._backend, "call", measuring):
        result = await batch_put(kv, ((f"k{at}", value) for at in range(40)), type="bytes")
        await batch_put(kv, [("a", value * 60), ("b", value)], type="bytes")
    assert result.changed == 40
    assert sorted({count for _, count in sizes}) == [1, 2]
    assert all(size < limits.MAX_BATCH_BYTES for size, count in sizes if count > 1)
    assert len((await batch_get(kv, [*"ab"], type="bytes")).found["a"].value) == 12_000_000


async def test_items_are_taken_only_as_fast_as_they_are_written(memory: KV) -> None:
    taken, heard = 0, Heard()
    ahead = []

    async def items() -> AsyncIterator[tuple[str, int]]:
        nonlocal taken
        for key, value in numbered(8 * module.CHUNK_ITEMS):
            taken += 1
            ahead.append(taken - (heard.told[-1].done if heard.told else 0))
            yield key, value

    result = await batch_put(memory, items(), in_flight=2, on_progress=heard)
    assert result.done == taken == 8 * module.CHUNK_ITEMS
    assert max(ahead) <= 4 * module.CHUNK_ITEMS


async def test_items_are_written_while_the_source_pauses(kv: KV) -> None:
    """If the source pauses, the collected items are written and reported, although the chunk is not
    full."""
    go_on, heard = asyncio.Event(), Heard()

    async def items() -> AsyncIterator[tuple[str, int]]:
        for item in numbered(100):
            yield item
        await go_on.wait()
        yield "last", 1

    writing = asyncio.create_task(batch_put(kv, items(), on_progress=heard))
    await eventually(lambda: heard.told and heard.told[-1].done == 100)
    assert len([entry async for entry in kv.scan("k")]) == 100
    go_on.set()
    assert (await writing).done == 101


async def test_items_before_an_error_of_the_source_are_written(kv: KV) -> None:
    def items() -> Iterator[tuple[str, int]]:
        yield from numbered(700)
        raise ZeroDivisionError("line 701")

    heard = Heard()
    with pytest.raises(ZeroDivisionError, match="line 701"):
        await batch_put(kv, items(), on_progress=heard)
    assert heard.told[-1].done == 700
    assert len([entry async for entry in kv.scan("k")]) == 700


async def test_an_interrupted_batch_continues_where_it_stopped(kv: KV) -> None:
    heard, calls = Heard(), 0
    carry = kv._backend.call

    async def failing(call: Any, *, timeout_seconds: float) -> Any:
        nonlocal calls
        calls += 1
        if calls == 6:
            raise Closed("somebody has pulled the plug")
        return await carry(call, timeout_seconds=timeout_seconds)

    with patch.object(kv._backend, "call", failing), pytest.raises(BatchInterrupted) as raised:
        await batch_put(kv, numbered(5_000), in_flight=3, on_progress=heard)
    interrupted = raised.value
    assert isinstance(interrupted.__cause__, Closed)
    assert interrupted.maybe_applied
    assert 0 < interrupted.done < 5_000
    assert heard.told[-1].done == interrupted.done
    written = {entry.key async for entry in kv.scan("k", keys_only=True)}
    assert written >= {key for key, _ in numbered(interrupted.done)}
    rest = Heard()
    result = await batch_put(
        kv, numbered(5_000), skip=interrupted.done, on_progress=rest, in_flight=3
    )
    assert result.done == 5_000
    assert result.changed == 5_000 - interrupted.done
    assert rest.positions == list(range(interrupted.done, 5_000))
    assert [entry.value async for entry in kv.scan("k")] == list(range(5_000))


async def test_an_error_of_the_callback_is_raised_unchanged(kv: KV) -> None:
    async def fail(progress: BatchProgress) -> None:
        raise ZeroDivisionError(f"{progress.done}")

    with pytest.raises(ZeroDivisionError):
        await batch_put(kv, numbered(5000), on_progress=fail)


async def test_a_batch_can_be_cancelled(kv: KV) -> None:
    heard = Heard()

    async def endless() -> AsyncIterator[tuple[str, int]]:
        for item in numbered(10**9):
            yield item

    writing = asyncio.create_task(batch_put(kv, endless(), on_progress=heard))
    await eventually(lambda: heard.told)
    writing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await writing
    done = heard.told[-1].done
    await asyncio.sleep(0)
    assert heard.told[-1].done == done


async def test_invalid_arguments_are_refused(memory: KV) -> None:
    options: list[dict[str, Any]] = [
        {"in_flight": 0},
        {"in_flight": 65},
        {"skip": -1},
        {"type": "xml"},
    ]
    for wrong in options:
        with pytest.raises(InvalidArgument):
            await batch_put(memory, numbered(5), **wrong)
    with pytest.raises(InvalidArgument, match="skip is"):
        await batch_put(memory, numbered(5), skip=6)
    assert (await batch_put(memory, numbered(5), skip=5)).done == 5
    assert (await memory.list()).entries == ()


async def test_a_single_key_is_not_treated_as_a_list_of_characters(kv: KV) -> None:
    await kv.put("a", 1)
    key: Any = "abc"
    for batch in (batch_get(kv, key), batch_delete(kv, key), batch_delete(kv, key, atomic=True)):
        with pytest.raises(InvalidArgument, match=r"pass \['abc'\]"):
            await batch
    assert await kv.get("a") is not None


async def test_an_endless_iterator_of_keys_is_refused(memory: KV) -> None:
    with pytest.raises(LimitExceeded):
        await batch_get(memory, (f"k{number}" for number in itertools.count()))


@pytest.mark.parametrize(
    "wrong",
    [
        Put("k", 1, index_entries=("email",)),  # type: ignore[arg-type]  # it is wrong
        Put("k", 1, index_entries=5),  # type: ignore[arg-type]  # it is wrong
        Put("k", 1, metadata=5),  # type: ignore[arg-type]  # it is wrong
    ],
)
async def test_an_item_with_invalid_options_fails_alone(memory: KV, wrong: Put) -> None:
    result = await incomplete(batch_put(memory, [("a", 1), wrong, ("b", 2)]))
    assert (result.changed, [failed.key for failed in result.failures]) == (2, ["k"])
    assert isinstance(result.failures[0].error, InvalidArgument)


@pytest.mark.parametrize("in_flight", ["8", 2.5, None, True, 65])
async def test_in_flight_must_be_a_number(memory: KV, in_flight: Any) -> None:
    with pytest.raises(InvalidArgument, match="in_flight"):
        await batch_put(memory, [("a", 1)], in_flight=in_flight)


class Value:
    """A value that tells whether it is still in memory."""

    data: bytes


async def test_failures_do_not_keep_values_in_memory(memory: KV) -> None:
    """A result can contain a thousand failures, and each value can have 25 MiB."""
    unfit, taken = Value(), Value()
    taken.data = b"x"
    held = [weakref.ref(unfit), weakref.ref(taken)]
    codec: Codec[Any] = Codec("values", lambda value: value.data, bytes)
    unique = IndexEntry("name", "one", unique=True)
    await memory.put("owner", 1, index_entries=[unique])
    result = await incomplete(
        batch_put(memory, [Put("a", unfit), Put("b", taken, index_entries=(unique,))], type=codec)
    )
    assert [failed.key for failed in result.failures] == ["a", "b"]
    del unfit, taken
    gc.collect()
    assert [one() for one in held] == [None, None]


async def test_nothing_is_sent_after_a_cancellation(memory: KV) -> None:
    """Not even if the last running chunk gets its answer in the same iteration of the event
    loop."""
    loop, errors = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _, context: errors.append(context))
    told = asyncio.Event()

    async def cancel(progress: BatchProgress) -> None:
        batch.cancel()
        told.set()

    async def items() -> AsyncIterator[tuple[str, int]]:
        yield "first", 1
        yield "second", 2
        await asyncio.Event().wait()

    batch = asyncio.create_task(batch_put(memory, items(), on_progress=cancel))
    await told.wait()
    with pytest.raises(asyncio.CancelledError):
        await batch
    assert errors == []
    assert await memory.get("second") is None


async def test_failed_items_are_raised_with_the_result(memory: KV) -> None:
    assert await batch_put(memory, {"a": 1})
    with pytest.raises(BatchIncomplete, match=r"2 of 3 items.*position 1.*object") as raised:
        await batch_put(memory, {"a": 1, "b": object(), "c": object()})
    assert raised.value.__cause__ is raised.value.result.failures[0].error
    assert not raised.value.result
    assert (await incomplete(batch_delete(memory, ["", "a"]))).changed == 1


async def test_continuing_after_an_interruption_does_not_skip_a_failed_item(memory: KV) -> None:
    async def interrupt(progress: BatchProgress) -> None:
        if progress.failed:
            raise kvorum.Unavailable("away")

    items = {"a": 1, "b": object(), "c": 3}
    with pytest.raises(kvorum.BatchInterrupted, match="position 1") as raised:
        await batch_put(memory, items, on_progress=interrupt)
    assert (raised.value.done, raised.value.result.failed) == (1, 1)
    assert (await incomplete(batch_put(memory, items, skip=raised.value.done))).failed == 1
