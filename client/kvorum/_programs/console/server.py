"""Runs the console on a port."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from typing import Final

import uvicorn
from starlette.types import Receive, Scope, Send

from kvorum._programs.console.app import create_app
from kvorum._programs.console.context import Console
from kvorum._programs.console.gate import Secrets

SHUTDOWN_SECONDS: Final = 2.0
"""How long running requests can continue when the console stops."""


@dataclass(frozen=True, slots=True)
class Address:
    """Where a running console can be opened."""

    origin: str
    """Such as http://127.0.0.1:7900."""
    secret: Secrets
    path: str = "/"
    """The first page."""

    @property
    def url(self) -> str:
        return f"{self.origin}{self.path}?token={self.secret.token}"

    def single_use_url(self) -> str:
        return f"{self.origin}{self.path}?token={self.secret.single_use_token()}"


class _Server(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to the program that runs the console."""
        yield


def listen(host: str, port: int) -> socket.socket:
    """Return a listening socket. Port 0 selects a free port. Raises `OSError`."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, port), family=family)


@asynccontextmanager
async def serving(
    console: Console, listener: socket.socket, host: str, path: str = "/"
) -> AsyncIterator[Address]:
    """Serve the console during the block. `listener` is from `listen(host, ...)`, and is closed."""
    secret = Secrets()
    name = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104 - only compared
    origin = f"http://{f'[{name}]' if ':' in name else name}:{listener.getsockname()[1]}"
    app = create_app(console, secret, host)

    async def quiet_app(scope: Scope, receive: Receive, send: Send) -> None:
        """Run the application, and suppress its cancellation.

        uvicorn would log a traceback for each request that `_shut_down` cancels.
        """
        with suppress(asyncio.CancelledError):
            await app(scope, receive, send)

    config = uvicorn.Config(
        quiet_app,
        access_log=False,  # the log would contain the token and keys
        log_config=None,
        lifespan="off",
        ws="none",
        proxy_headers=False,
        server_header=False,
    )
    server = _Server(config)
    async with AsyncExitStack() as stack:
        stack.enter_context(listener)
        if console.monitor is not None:
            await console.monitor.look()
            stack.push_async_callback(_cancel, asyncio.create_task(console.monitor.run()))
        await console.namespaces.look(console.kv, console.monitor)
        listing = asyncio.create_task(console.namespaces.run(console.kv, console.monitor))
        stack.push_async_callback(_cancel, listing)
        stack.push_async_callback(_shut_down, server, asyncio.create_task(server.serve([listener])))
        yield Address(origin, secret, path)


async def _shut_down(server: _Server, running: asyncio.Task[None]) -> None:
    """Stop the server. Requests that wait for the store must not delay this for long."""
    server.should_exit = True
    await asyncio.wait([running], timeout=SHUTDOWN_SECONDS)
    for connection in list(server.server_state.connections):
        connection.transport.abort()
    for request in server.server_state.tasks:
        request.cancel()
    await running


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])
