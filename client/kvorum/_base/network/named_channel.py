"""A channel to a host name, whose gRPC channel knows only IP addresses (host_names.py).

Rules:

- The name is resolved whenever a connection is needed: for the first RPC, and for the first one
  after a lost connection. If it cannot be resolved again, its last addresses are used.
- A channel whose name was never resolved has failed for good, and its owner replaces it.
- While there is a connection, RPCs go directly to gRPC.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Generator
from functools import partial, partialmethod
from typing import Any, Self

import grpc.aio

from kvorum._base.network.host_names import Addresses, resolve


class NamedChannel:
    """Has the methods of `grpc.aio.Channel` that kvorum uses."""

    def __init__(self, host: str, connect: Callable[[Addresses], grpc.aio.Channel]) -> None:
        self._host, self._connect = host, connect
        self._channel: grpc.aio.Channel | None = None
        self._addresses: frozenset[str] = frozenset()
        self._failure = ""
        """Why the channel cannot be used."""
        self._resolving = 0
        """The number of callers that wait for the addresses."""
        self._starting: set[asyncio.Task[Any]] = set()

    def get_state(self) -> grpc.ChannelConnectivity:
        if self._failure:
            return grpc.ChannelConnectivity.TRANSIENT_FAILURE
        if self._resolving:
            return grpc.ChannelConnectivity.CONNECTING
        return grpc.ChannelConnectivity.IDLE if self._channel is None else self._channel.get_state()

    async def resolved(self) -> grpc.aio.Channel:
        """Return the channel to the present addresses. Raises `AioRpcError` if there are none."""
        if (channel := self._in_use()) is not None:
            return channel
        if not self._failure:
            self._resolving += 1
            try:
                self._use(await resolve(self._host))
            except OSError as error:
                if self._channel is None:
                    self._failure = f"cannot resolve {self._host}: {error.strerror}"
            finally:
                self._resolving -= 1
        if self._failure or self._channel is None:
            raise _rpc_error(grpc.StatusCode.UNAVAILABLE, self._failure)
        return self._channel

    async def close(self, grace: float | None = None) -> None:
        self._failure = "the channel was closed"
        for task in self._starting:
            task.cancel()
        channel, self._channel = self._channel, None
        if channel is not None:
            await channel.close(grace)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _in_use(self) -> grpc.aio.Channel | None:
        """Return the gRPC channel if it has a connection, or tries to get one."""
        channel = self._channel
        if channel is None or channel.get_state() is grpc.ChannelConnectivity.IDLE:
            return None
        return channel

    def _use(self, addresses: Addresses) -> None:
        if not self._failure and self._addresses != frozenset(addresses):
            self._channel, self._addresses = self._connect(addresses), frozenset(addresses)

    def _method(self, kind: str, *arguments: Any, **options: Any) -> Callable[..., Any]:
        def start(*request: Any, timeout: float | None = None, **others: Any) -> Any:
            def begin(channel: grpc.aio.Channel, seconds: float | None) -> Any:
                rpc = getattr(channel, kind)(*arguments, **options)
                return rpc(*request, timeout=seconds, **others)

            if (channel := self._in_use()) is not None:
                return begin(channel, timeout)
            task = asyncio.create_task(self._begin_later(begin, timeout), name="kvorum resolver")
            self._starting.add(task)
            task.add_done_callback(self._starting.discard)
            return _LateCall(task)

        return start

    async def _begin_later(
        self, begin: Callable[[grpc.aio.Channel, float | None], Any], seconds: float | None
    ) -> Any:
        """Return the call, or its error. Nobody may ask for the result."""
        loop = asyncio.get_running_loop()
        deadline = None if seconds is None else loop.time() + seconds
        try:
            async with asyncio.timeout_at(deadline):
                channel = await self.resolved()
        except TimeoutError:
            return _rpc_error(
                grpc.StatusCode.DEADLINE_EXCEEDED, f"cannot resolve {self._host} in time"
            )
        except grpc.aio.AioRpcError as error:
            return error.with_traceback(None)
        return begin(channel, None if deadline is None else deadline - loop.time())

    unary_unary = partialmethod(_method, "unary_unary")
    unary_stream = partialmethod(_method, "unary_stream")
    stream_unary = partialmethod(_method, "stream_unary")
    stream_stream = partialmethod(_method, "stream_stream")


class _LateCall:
    """An RPC that begins when the name is resolved. It has the methods that kvorum uses."""

    def __init__(self, starting: asyncio.Task[Any]) -> None:
        self._starting = starting
        self._call: Any = None
        """The call of gRPC, after somebody has waited for it."""

    def __await__(self) -> Generator[Any, None, Any]:
        async def respond() -> Any:
            return await (await self._begun())

        return respond().__await__()

    async def __aiter__(self) -> AsyncIterator[Any]:
        async for response in await self._begun():
            yield response

    def read(self) -> Any:
        return self._later("read") if self._call is None else self._call.read()

    def write(self, message: object, /) -> Any:
        return self._later("write", message) if self._call is None else self._call.write(message)

    async def done_writing(self) -> None:
        await self._later("done_writing")

    async def wait_for_connection(self) -> None:
        await self._later("wait_for_connection")

    def cancel(self) -> bool:
        call = _call_of(self._starting)
        return self._starting.cancel() if call is None else call.cancel()

    def cancelled(self) -> bool:
        call = _call_of(self._starting)
        return self._starting.cancelled() if call is None else call.cancelled()

    def done(self) -> bool:
        call = _call_of(self._starting)
        return self._starting.done() if call is None else call.done()

    def add_done_callback(self, callback: Callable[[object], object]) -> None:
        self._starting.add_done_callback(partial(_pass_on_callback, callback))

    async def _begun(self) -> Any:
        try:
            call = await self._starting
        except asyncio.CancelledError:
            self.cancel()  # as gRPC does
            raise
        if isinstance(call, grpc.aio.AioRpcError):
            # Raising the stored error would add the frames of the caller to it (forks.py).
            raise _rpc_error(call.code(), call.details() or "")
        self._call = call
        return call

    async def _later(self, method: str, *arguments: object) -> Any:
        return await getattr(await self._begun(), method)(*arguments)


def _call_of(starting: asyncio.Task[Any]) -> grpc.aio.Call | None:
    """Return the call of gRPC, or None if it has not begun."""
    if not starting.done() or starting.cancelled() or starting.exception():
        return None
    return call if isinstance(call := starting.result(), grpc.aio.Call) else None


def _pass_on_callback(callback: Callable[[Any], Any], starting: asyncio.Task[Any]) -> None:
    call = _call_of(starting)
    if call is None or call.done():
        callback(call)
    else:
        call.add_done_callback(callback)


def _rpc_error(code: grpc.StatusCode, text: str) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), text)
