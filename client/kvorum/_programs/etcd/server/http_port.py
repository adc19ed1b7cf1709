"""Serves an ASGI application on a port, with uvicorn."""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterator, MutableMapping
from contextlib import contextmanager, suppress
from typing import Any, Final

import uvicorn
from uvicorn.protocols.http.h11_impl import H11Protocol, RequestResponseCycle

from kvorum import limits

type Scope = MutableMapping[str, Any]
type Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
type Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
type App = Callable[[Scope, Receive, Send], Awaitable[None]]

JSON: Final = "application/json"

_TICK_SECONDS: Final = 0.25
"""uvicorn closes its port within this time."""
_PART_BYTES: Final = 256 * limits.KIB


async def begin(send: Send, status: int, content_type: str, length: int | None = None) -> None:
    """Send the headers. Without a length, each later part of the body is one chunk."""
    headers = [(b"content-type", content_type.encode()), (b"x-content-type-options", b"nosniff")]
    if length is not None:
        headers.append((b"content-length", b"%d" % length))
    await send({"type": "http.response.start", "status": status, "headers": headers})


async def respond(send: Send, status: int, body: bytes, content_type: str = JSON) -> None:
    """Return when the client has taken all but the last parts of the body, or has gone."""
    await begin(send, status, content_type, len(body))
    for start in range(0, len(body) or 1, _PART_BYTES):
        end = start + _PART_BYTES
        part, has_more = body[start:end], end < len(body)
        await send({"type": "http.response.body", "body": part, "more_body": has_more})


class _Connection(H11Protocol):
    """An HTTP connection that ends if its client is silent for `MAX_ETCD_SILENT_SECONDS`.

    A client is silent if it sends no request, or does not read the response.

    The timer of uvicorn only starts after a response, and the first byte of a request stops it.
    """

    _timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as in uvicorn
        super().connection_made(transport)
        self._wait_for_client()

    def on_response_complete(self) -> None:
        super().on_response_complete()
        self._wait_for_client()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._wait_for_client()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._stop_timer()

    def _wait_for_client(self) -> None:
        self._stop_timer()
        self._timer = self.loop.call_later(limits.MAX_ETCD_SILENT_SECONDS, self._end_if_silent)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _end_if_silent(self) -> None:
        request: RequestResponseCycle | None = self.cycle
        if request is None or request.response_complete or self.flow.write_paused:
            self.transport.abort()  # `close` would wait for the client


class _Server(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to the program that runs the gateway."""
        yield


class HttpPort:
    """An HTTP server that runs from its creation until `stop`."""

    def __init__(self, app: App, listener: socket.socket, tls: ssl.SSLContext | None) -> None:
        async def quiet_app(scope: Scope, receive: Receive, send: Send) -> None:
            """Run the application, and suppress its cancellation.

            uvicorn would log a traceback for each request that `stop` cancels.
            """
            with suppress(asyncio.CancelledError):
                await app(scope, receive, send)

        config = uvicorn.Config(
            quiet_app,
            access_log=False,
            log_config=None,
            log_level="error",
            lifespan="off",
            http=_Connection,
            ws="none",
            proxy_headers=False,
            server_header=False,
            timeout_keep_alive=limits.MAX_ETCD_SILENT_SECONDS,
        )
        config.load()
        config.ssl = tls
        self._server = _Server(config)
        self._running = asyncio.create_task(self._server.serve([listener]))

    async def stop(self, grace_seconds: float) -> None:
        """Close the port, and cancel the requests that are still running after the grace time."""
        self._server.should_exit = True
        state = self._server.server_state
        await asyncio.wait([self._running], timeout=_TICK_SECONDS)
        if state.tasks:
            await asyncio.wait(state.tasks, timeout=grace_seconds)
        # An idle client may never answer the end of TLS, so connections are aborted in any case.
        while not (await asyncio.wait([self._running], timeout=_TICK_SECONDS))[0]:
            for connection in list(state.connections):
                connection.transport.abort()
            for request in state.tasks:
                request.cancel()
        await self._running
