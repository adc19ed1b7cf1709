"""gRPC channels are kept while they work, and replaced by a call after they have failed."""

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest
import pytest_asyncio

from kvorum._base.network import channels as module
from kvorum._base.network.channels import Channels
from kvorum._programs.local_cluster.processes import free_ports
from tests.support.eventually import eventually

# grpc.aio has one poller for the process, which does not work well after its event loop has ended.
pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest_asyncio.fixture(loop_scope="session")
async def channels() -> AsyncIterator[Channels]:
    channels = Channels()
    yield channels
    await channels.close()


@pytest.fixture
def address() -> str:
    """An address at which no server listens."""
    return f"127.0.0.1:{free_ports(1)[0]}"


async def call(channel: grpc.aio.Channel, *, wait_for_ready: bool = False) -> bytes:
    method: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/any/Method")
    return await method(b"", wait_for_ready=wait_for_ready)


async def ask(channel: grpc.aio.Channel) -> grpc.StatusCode:
    """Return the error of a call."""
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call(channel)
    return raised.value.code()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The time of the channels. `attempts` has the timeout of each attempt, by its beginning."""
    clock, connect = SimpleNamespace(now=0.0, attempts={}), module.connect

    def record(*arguments: Any, **options: Any) -> grpc.aio.Channel:
        clock.attempts[clock.now] = options["attempt_seconds"]
        return connect(*arguments, **options)

    monkeypatch.setattr(module, "monotonic", lambda: clock.now)
    monkeypatch.setattr(module, "connect", record)
    return clock


async def test_the_pauses_grow_with_the_failure_and_the_timeouts_after_timeouts(
    channels: Channels, address: str, clock: SimpleNamespace
) -> None:
    for clock.now in (0, 0.05, 0.25, 3, 3.25, 3.5, 6.75, 7, 14, 600, 600.75, 601):
        assert await ask(channels.to(address)) is grpc.StatusCode.UNAVAILABLE
        channels.forget(address)
    assert clock.attempts == {0: 3, 0.25: 3, 3: 3, 3.5: 3, 7: 6, 14: 12, 600: 20, 601: 3}
    assert channels.to(address + "0") is not channels.to(address)


async def test_a_failed_channel_is_replaced_and_freed(channels: Channels, address: str) -> None:
    first = weakref.ref(channels.to(address))
    assert await ask(channels.to(address)) is grpc.StatusCode.UNAVAILABLE
    await eventually(lambda: channels.to(address) is not first())
    await eventually(lambda: gc.collect() >= 0 and first() is None)


async def test_a_channel_that_works_is_kept_and_ends_the_failure(
    channels: Channels, address: str, clock: SimpleNamespace
) -> None:
    assert await ask(channels.to(address)) is grpc.StatusCode.UNAVAILABLE
    server = grpc.aio.server()
    server.add_insecure_port(address)
    await server.start()
    clock.now = 100
    working = channels.to(address)
    await working.channel_ready()
    await server.stop(None)
    await eventually(lambda: working.get_state() is grpc.ChannelConnectivity.IDLE)
    clock.now = 200
    assert channels.to(address) is working
    assert await ask(working) is grpc.StatusCode.UNAVAILABLE
    assert channels.to(address) is not working
    assert clock.attempts == {0: 3, 100: 6, 200: 3}


async def test_close_ends_unfinished_calls(channels: Channels, address: str) -> None:
    waiting = asyncio.create_task(call(channels.to(address), wait_for_ready=True))
    await asyncio.sleep(0)
    await channels.close()
    with pytest.raises(asyncio.CancelledError):
        await waiting
