"""Appending, reading, trimming and expiry."""

from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

import kvorum
from kvorum import KV, InvalidArgument, LimitExceeded, OperationFailed, RangeTooLarge, StreamGap
from kvorum import limits as bounds
from kvorum.patterns import Stream, StreamEntry, stream_names
from kvorum.patterns.stream.layout import entry_key, prefix_of
from kvorum.testing import advance
from tests.support.client.caches import eventually_true
from tests.support.seeds import seeds


async def take(entries: AsyncIterator[StreamEntry[Any]], count: int) -> list[Any]:
    return [(await anext(entries)).value for _ in range(count)]


async def fill(kv: KV, name: str, count: int, **options: Any) -> None:
    await kv.atomic().append(prefix_of(name), *range(count), **options).commit()


async def forget_history(kv: KV) -> None:
    await kv.compact(await kv.put("other", 1))


@seeds(10)
async def test_readers_that_leave_and_return_agree_with_a_list(kv: KV, seed: int) -> None:
    random, stream = Random(seed), Stream(kv, "s", ttl=100, max_length=5)
    current: list[str] = []
    """The IDs of all entries since the stream was created. Their values are their positions."""
    known: list[str] = []
    for _ in range(80):
        choice = random.random()
        if choice < 0.5:
            current.append(await stream.append(len(current)))
            known.append(current[-1])
        elif choice < 0.56:
            await (stream.delete() if choice < 0.53 else advance(kv, 101))
            current = []
        elif choice < 0.6:
            await forget_history(kv)
        elif choice < 0.7:
            count = random.randint(1, 7)
            assert [entry.id for entry in await stream.last(count)] == current[-5:][-count:]
        elif (after := random.choice([None, *known[-9:]])) in (None, *current[-6:]):
            first = max(len(current) - 5, 0) if after is None else current.index(after) + 1
            entries = stream.read(after=after)
            assert await take(entries, len(current) - first) == [*range(first, len(current))]
            await entries.aclose()
        else:
            with pytest.raises(StreamGap):
                await anext(stream.read(after=after))


async def test_a_reader_gets_stored_and_then_live_entries(kv: KV) -> None:
    stream = Stream(kv, "s", max_length=2)
    await stream.append(0)
    entries = stream.read(after="")
    assert await take(entries, 1) == [0]
    for value in range(1, 6):  # The watch also has the entries that are trimmed by now.
        await stream.append(value)
    assert await take(entries, 5) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("max_length", [None, 2])
async def test_a_reader_outlasts_the_history(kv: KV, max_length: int | None) -> None:
    stream = Stream(kv, "s", max_length=max_length)
    await stream.append(0)
    entries = stream.read()
    assert await take(entries, 1) == [0]
    for value in (1, 2, 3):
        await stream.append(value)
    await forget_history(kv)
    if max_length:
        with pytest.raises(StreamGap, match="max_length"):
            await anext(entries)
    else:
        assert await take(entries, 3) == [1, 2, 3]


async def test_a_live_reader_continues_with_the_next_stream_of_the_name(kv: KV) -> None:
    stream = Stream(kv, "s", ttl=10)
    await stream.append("old")
    entries = stream.read()
    assert await take(entries, 1) == ["old"]
    await advance(kv, 11)
    await stream.append("new")
    assert await take(entries, 1) == ["new"]


@pytest.mark.parametrize("form", ["x", "1-1", "0-{}-0", "1-{}-3", "2-{}-1", "1-{}0-1", "1-{}-1\n"])
async def test_an_id_that_the_stream_has_not_given_is_refused(kv: KV, form: str) -> None:
    stream = Stream(kv, "s")
    revision, time_ms, number = (await stream.append(0)).split("-")
    assert (revision, number) == ("1", "1")
    await stream.append(1)
    with pytest.raises(StreamGap):
        await anext(stream.read(after=form.format(time_ms)))


async def test_an_id_of_a_lost_history_is_refused(kv: KV) -> None:
    """After a return to older data, another entry gets the same revision and number."""
    async with kvorum.open("memory:") as earlier:
        lost = await Stream(earlier, "s").append("lost")
    await advance(kv, 1)
    stream = Stream(kv, "s")
    assert (await stream.append("unseen")).split("-")[::2] == lost.split("-")[::2]
    await stream.append("next")
    with pytest.raises(StreamGap):
        await anext(stream.read(after=lost))


async def test_an_entry_that_somebody_has_deleted_is_no_silent_gap(kv: KV) -> None:
    await fill(kv, "s", 3)
    await kv.delete(entry_key(prefix_of("s"), 2))
    entries = Stream(kv, "s").read()
    assert await take(entries, 1) == [0]
    for call in (anext(entries), Stream(kv, "s").last(2)):
        with pytest.raises(StreamGap, match="lost its entry 2"):
            await call


async def test_the_whole_stream_expires_after_its_last_append(kv: KV) -> None:
    stream = Stream(kv, "s", ttl=100)
    await fill(kv, "s", 250, ttl=100)  # more than one sweep deletes
    await advance(kv, 90)
    await stream.append("late")
    await advance(kv, 90)
    assert len(await stream.last(300)) == 251
    await advance(kv, 11)
    assert not await kv.list()


async def test_each_append_sets_the_expiry(kv: KV) -> None:
    await Stream(kv, "s", ttl=100).append("with a TTL")
    await Stream(kv, "s").append("without")
    await advance(kv, 101)
    assert len(await Stream(kv, "s").last(5)) == 2


async def test_a_long_expired_stream_does_not_delay_the_expiry_of_other_records(kv: KV) -> None:
    await fill(kv, "long", 1000, ttl=100)
    await kv.put("lease", 1, ttl=101)
    async with kv.watch("") as watch:
        await advance(kv, 102)
        assert "lease" in [(await anext(watch)).key for _ in range(500)]


async def test_last_does_not_list_the_keys_of_trimmed_entries(kv: KV) -> None:
    for _ in range(3):
        await fill(kv, "s", 5, max_length=5)
    with patch.object(KV, "list", autospec=True, side_effect=KV.list) as lists:
        assert [entry.value for entry in await Stream(kv, "s").last(50)] == [0, 1, 2, 3, 4]
    starts = [call.kwargs.get("start", "") for call in lists.call_args_list]
    assert min(starts) == entry_key(prefix_of("s"), 11)


async def test_a_lower_max_length_applies_gradually(kv: KV) -> None:
    await fill(kv, "s", 150)
    stream, lengths = Stream(kv, "s", max_length=10), []
    for _ in range(2):
        await stream.append(0)
        lengths.append((await stream.info()).length)
    assert lengths == [150 - bounds.MAX_EXTRA_TRIMMED_ENTRIES, 10]
    assert len(await kv.list()) == 11


async def test_a_long_stream_is_deleted_in_the_background(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_gone() -> bool:
        return await stream.info() is None

    monkeypatch.setattr(bounds, "MAX_RANGE_RECORDS", 20)
    await fill(kv, "s", 500)
    stream = Stream(kv, "s")
    await stream.delete()
    await eventually_true(is_gone)
    assert await stream.last(5) == []
    with suppress(RangeTooLarge):  # unless the sweeps have finished already
        await stream.append("new")
        await stream.delete()
    await advance(kv, 1)
    assert not await kv.list()


async def test_each_name_has_its_own_stream_in_one_partition(kv: KV) -> None:
    await kv.namespaces.create("parts", partitions=3)
    names = ["a", "{a}", "a:", "a:b", "a%3A", "{}", "%7B}", "{", "}", "ü\n", "a}{"]
    store = kv.namespace("parts")
    await store.put("stream:of another program", 1)
    for name in names:
        await Stream(store, name).append(name)
    for name in names:
        assert [entry.value for entry in await Stream(store, name).last(9)] == [name]
    found = await stream_names(store)
    assert sorted(found) == sorted(names)
    assert await stream_names(store, after=found[2], limit=3) == found[3:6]
    assert sorted(await stream_names(store, "a:")) == ["a:", "a:b"]


async def test_entries_have_the_type_of_the_stream(kv: KV) -> None:
    @dataclass
    class Message:
        text: str

    stream = Stream(kv, 7, type=Message)
    async with stream.writer() as out:
        await out.append(Message("hello"))
    assert [entry.value async for entry in stream.read()] == [Message("hello")]
    assert (await Stream(kv, "7").last(1))[0].value == {"text": "hello"}


async def test_an_append_does_not_replace_a_foreign_record(kv: KV) -> None:
    await kv.put("order:state", "paid")
    with pytest.raises(OperationFailed, match="no stream"):
        await kv.atomic().append("order:", 1).commit()


async def test_only_a_writer_can_end_a_stream(kv: KV) -> None:
    """Live readers would not notice another end."""
    with pytest.raises(OperationFailed, match="only a writer"):
        await fill(kv, "s", 1, status="ended")


async def test_wrong_arguments_are_refused(kv: KV) -> None:
    for options in ({"max_length": 0}, {"max_length": "5"}, {"ttl": -1}):
        with pytest.raises(InvalidArgument):
            Stream(kv, "s", **options)
    with pytest.raises(InvalidArgument, match="count"):
        await Stream(kv, "s").last(0)
    with pytest.raises(LimitExceeded, match="use read"):
        await Stream(kv, "s").last(10_001)
    with pytest.raises(InvalidArgument, match="after"):
        await anext(Stream(kv, "s").read(after=5))
