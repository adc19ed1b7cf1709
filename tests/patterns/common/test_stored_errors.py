"""An error that is stored and raised repeatedly does not keep the variables of its callers."""

import gc
from contextlib import suppress
from weakref import WeakSet

import pytest

from kvorum import KV, Closed, DecodeError
from kvorum.patterns import FeatureFlags


class Request:
    """A local variable of a caller."""

    def __init__(self, alive: WeakSet[Request]) -> None:
        alive.add(self)


async def test_an_invalid_flag(memory: KV) -> None:
    def view(_: Request, default: bool | None) -> None:
        with suppress(DecodeError):
            flags.is_enabled("sale", default=default)

    alive = WeakSet[Request]()
    await memory.put("flag:sale", {"enabled": True})
    async with FeatureFlags(memory) as flags:
        for default in (None, False) * 10:
            view(Request(alive), default)
        gc.collect()
        assert not alive


async def test_a_watch_that_has_ended(memory: KV) -> None:
    async def view(_: Request) -> None:
        with pytest.raises(Closed):
            await watch.request_progress()

    alive = WeakSet[Request]()
    async with memory.watch("a") as watch:
        pass
    for _ in range(20):
        await view(Request(alive))
    gc.collect()
    assert len(alive) <= 1
