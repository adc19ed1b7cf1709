"""A reader keeps its position, whatever interrupts its caller."""

import asyncio
import gc
import signal
import weakref
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from unittest.mock import patch

import pytest

import kvorum
from kvorum import (
    KV,
    Closed,
    DeadlineExceeded,
    DecodeError,
    InvalidArgument,
    StreamEnded,
    StreamFailed,
    StreamGap,
    StreamNotFound,
)
from kvorum.patterns import Stream, sync
from kvorum.testing import advance
from tests.support.seeds import seeds


async def test_nothing_yet_differs_from_the_end(kv: KV) -> None:
    stream = Stream(kv, "s")
    reader = stream.read()
    async with stream.writer() as out:
        assert await reader.next(timeout=0.01) is None
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(reader), 0.01)
        await out.append(None)
    assert (await reader.next()).value is None
    for _ in range(2):
        with pytest.raises(StreamEnded):
            await reader.next(timeout=60)
    assert [entry async for entry in reader] == []


async def test_a_failure_never_turns_into_an_end(kv: KV) -> None:
    stream = Stream(kv, "s")
    with suppress(ZeroDivisionError):
        async with stream.writer():
            raise ZeroDivisionError
    reader = stream.read()
    for _ in range(2):
        with pytest.raises(StreamFailed):
            await anext(reader)


@seeds(10)
async def test_readers_that_are_cancelled_and_time_out_get_each_entry_once(
    kv: KV, seed: int
) -> None:
    async def read(random: Random) -> list[int]:
        reader, found = stream.read(), []
        await asyncio.sleep(random.random() * 0.05)
        while True:
            waiting = asyncio.create_task(reader.next(random.choice([None, 0, 0.001])))
            for _ in range(random.randrange(12)):
                await asyncio.sleep(random.choice([0, 0, 0.001]))
            waiting.cancel()
            await asyncio.wait([waiting])
            if waiting.cancelled():
                continue
            if isinstance(waiting.exception(), StreamEnded):
                return found
            if (entry := waiting.result()) is not None:
                found.append(entry.value)

    random, stream = Random(seed), Stream(kv, "s")
    readers = asyncio.gather(*(read(Random(random.random())) for _ in range(4)))
    async with stream.writer() as out:
        for value in range(60):
            await out.append(value)
            await asyncio.sleep(random.choice([0, 0.003]))
            if random.random() < 0.05:
                await kv.compact(await kv.put("other", 1))
    assert await readers == [[*range(60)]] * 4


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="needs timers with signals")
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # A signal can come before.
def test_the_exception_of_a_signal_handler_loses_no_entry() -> None:
    class Interrupted(Exception):
        pass

    def interrupt(*_: object) -> None:
        nonlocal is_armed
        if is_armed:
            is_armed = False
            raise Interrupted

    async def write(kv: KV) -> None:
        async with Stream(kv, "s").writer() as out:
            for value in range(3000):
                await out.append(value)
                await asyncio.sleep(0.002 if value % 20 == 0 else 0)

    found, interruptions, is_armed = [], 0, False
    earlier = signal.signal(signal.SIGPROF, interrupt)
    try:
        with kvorum.open_sync("memory:") as kv:
            reader, writing = sync.Stream(kv, "s").read(), kv.submit(write)
            signal.setitimer(signal.ITIMER_PROF, 0.001, 0.001)
            while len(found) < 3000 and (not found or found[-1].value < 2999):
                try:
                    is_armed = True
                    entry = reader.next(timeout=1)
                    is_armed = False
                except Interrupted:
                    interruptions += 1
                else:
                    found += [entry] if entry else []
            writing.result()
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, earlier)
        gc.collect()  # Otherwise, a later test would get those warnings.
    assert [entry.value for entry in found] == [*range(3000)]
    assert interruptions


async def test_a_reader_continues_after_an_outage(kv: KV) -> None:
    stream = Stream(kv, "s")
    reader = stream.read()
    for value, method in enumerate(("list", "watch")):
        with (
            patch.object(KV, method, side_effect=DeadlineExceeded("down")),
            pytest.raises(DeadlineExceeded),
        ):
            await reader.next()
        await stream.append(value)
        assert (await reader.next()).value == value


@pytest.mark.parametrize("stored", [0, 3])
@pytest.mark.parametrize("loses_history", [False, True])
async def test_a_reader_begins_at_the_current_end(kv: KV, stored: int, loses_history: bool) -> None:
    stream = Stream(kv, "s")
    for _ in range(stored):
        await stream.append("old")
    async with stream.read(from_end=True) as reader:
        first = await stream.append("a")
        await stream.append("b")
        if loses_history:
            await kv.compact(await kv.put("other", 1))
        assert [(await reader.next()).value for _ in range(2)] == ["a", "b"]
        assert await reader.next(timeout=0) is None
    assert (await stream.read(after=first, from_end=True).next(timeout=0)).value == "b"


async def test_a_reader_of_an_empty_stream_skips_no_trimmed_entry(kv: KV) -> None:
    stream = Stream(kv, "s", max_length=1)
    async with stream.read(from_end=True) as reader:
        for value in range(2):
            await stream.append(value)
        await kv.compact(await kv.put("other", 1))
        with pytest.raises(StreamGap, match="max_length"):
            await reader.next()


async def test_a_reader_can_refuse_to_wait_for_a_stream(kv: KV) -> None:
    stream = Stream(kv, "s", ttl=10)
    with pytest.raises(StreamNotFound):
        await stream.read(must_exist=True).begin()
    await stream.create()
    reader = stream.read(must_exist=True)
    assert await reader.next(timeout=0) is None
    first = await stream.append(1)
    await stream.create()
    assert (await reader.next()).id == first
    await advance(kv, 11)
    for one in (reader, stream.read(after=first, must_exist=True)):
        with pytest.raises(StreamNotFound):
            await one.next()


async def test_an_entry_that_cannot_be_decoded_fails_alone(kv: KV) -> None:
    @dataclass
    class Message:
        text: str

    stream = Stream(kv, "s", type=Message)
    async with stream.read() as live:
        ids = [await Stream(kv, "s").append(one) for one in ({"text": "a"}, 5, {"text": "b"})]
        stored = stream.read()
        for first, bad, last in (
            [await anext(live) for _ in ids],
            [await anext(stored) for _ in ids],
            await stream.last(3),
        ):
            assert (first.value, bad.id, last.value) == (Message("a"), ids[1], Message("b"))
            assert ids[1] in repr(bad)
            with pytest.raises(DecodeError, match=ids[1]):
                _ = bad.value


async def test_closing_ends_a_wait(kv: KV) -> None:
    reader = Stream(kv, "s").read()
    assert await reader.next(timeout=0) is None
    waiting = asyncio.create_task(reader.next())
    await asyncio.sleep(0)
    await reader.close()
    for call in (waiting, anext(reader)):
        with pytest.raises(Closed):
            await call


async def test_a_reader_that_the_program_drops_frees_its_watch(kv: KV) -> None:
    reader = Stream(kv, "s").read()
    assert await reader.next(timeout=0) is None
    watch = weakref.ref(reader._cursor._watch)
    gc.disable()
    try:
        del reader
        assert watch() is None
    finally:
        gc.enable()


async def test_a_cancelled_loop_frees_its_watch_although_the_error_is_kept(kv: KV) -> None:
    stream, errors = Stream(kv, "s"), []
    readers = [stream.read()]
    assert await readers[0].next(timeout=0) is None
    watch = weakref.ref(readers[0]._cursor._watch)

    async def send() -> None:
        try:
            async for _ in readers.pop():
                pass
        except asyncio.CancelledError as error:
            errors.append(error)

    sending = asyncio.create_task(send())
    await asyncio.sleep(0)
    sending.cancel()
    await sending
    assert errors
    assert watch() is None


@pytest.mark.parametrize("timeout", ["1", True, float("nan")])
async def test_a_wrong_timeout_is_refused(kv: KV, timeout: float) -> None:
    with pytest.raises(InvalidArgument, match="timeout"):
        await Stream(kv, "s").read().next(timeout)


def test_a_blocking_reader_has_the_same_methods() -> None:
    with kvorum.open_sync("memory:") as kv:
        stream = sync.Stream(kv, "s")
        stream.append("old")
        with stream.read(from_end=True) as reader:
            assert reader.next(timeout=0.01) is None
            with stream.writer() as out:
                for value in range(3):
                    out.append(value)
            assert reader.next(timeout=60).value == 0
            assert [entry.value for entry in reader] == [1, 2]
            with pytest.raises(StreamEnded):
                reader.next()
