"""Stores in a process that has several event loops."""

import asyncio
import gc
import pickle
from pathlib import Path

import pytest

import kvorum
from kvorum import KV, InvalidArgument, SyncKV
from kvorum.patterns import Counter
from tests.support.client.backends import backend_of
from tests.support.programs import run_program


@pytest.fixture(params=["memory", "directory"])
def target(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return "memory:" if request.param == "memory" else str(tmp_path / "data")


async def use_in_another_loop(kv: KV) -> None:
    with pytest.raises(InvalidArgument, match="only be used in the same event loop"):
        await kv.add("visits")
    with pytest.raises(InvalidArgument, match="only be used in the same event loop"):
        async for _ in kv.watch("a"):
            pass
    with pytest.raises(InvalidArgument, match="only be used in the same event loop"):
        await kv.close()


async def test_a_store_refuses_the_event_loop_of_another_thread(target: str) -> None:
    async with kvorum.open(target) as kv:
        await asyncio.to_thread(asyncio.run, use_in_another_loop(kv))
        assert await kv.add("visits") == 1


def test_a_store_refuses_a_later_event_loop() -> None:
    async def open_it() -> KV:
        kv = await kvorum.open("kvorum://127.0.0.1:1")
        await backend_of(kv).disconnect()  # otherwise it may connect again while the loop ends
        return kv

    kv = asyncio.run(open_it())
    asyncio.run(use_in_another_loop(kv))


@pytest.mark.slow
@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
def test_an_asynchronous_and_a_blocking_store_log_nothing(tmp_path: Path, library: str) -> None:
    """The blocking store is a guest of the other one, so gRPC wakes both event loops."""
    program = f"""
import asyncio, {library}, kvorum

async def main():
    async with kvorum.open(target):
        with await asyncio.to_thread(kvorum.open_sync, target, timeout=30) as blocking:
            for _ in range(200):
                await asyncio.to_thread(blocking.get, "k")

{library}.run(main())
"""
    assert run_program(program, tmp_path) == []


def test_a_store_cannot_be_pickled(sync_kv: SyncKV) -> None:
    store = kvorum.open("memory:")
    for given in (sync_kv, store, Counter(store, "visits")):
        with pytest.raises(TypeError, match="a store cannot be pickled"):
            pickle.dumps(given)


async def test_a_cancelled_watch_of_a_store_in_a_thread_logs_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    kv = kvorum.open("memory:")  # its first call opens it in a thread
    async with kv.watch("a") as changes:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(changes), 0.01)
    await kv.close()
    del changes
    gc.collect()
    assert "never retrieved" not in caplog.text
