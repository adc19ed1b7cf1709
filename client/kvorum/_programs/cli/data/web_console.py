"""`kvorum console`: serves the web console until Ctrl-C or SIGTERM."""

import asyncio
import errno
import json
import signal
import socket
import sys
import threading
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Annotated, Final

import typer
from rich.markup import escape

from kvorum._base.platform import system
from kvorum._base.protocol.exposure import is_loopback_host
from kvorum._base.protocol.namespaces import DEFAULT
from kvorum._calls.target import Cluster, Directory, parse_target
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import JsonOption, TargetOption, TimeoutOption
from kvorum._programs.cli_base.store import choose_namespace, choose_target, with_path, with_store
from kvorum.errors import InvalidArgument, how_to_install

if TYPE_CHECKING:
    from kvorum import KV
    from kvorum._programs.console.server import Address

DEFAULT_PORT: Final = 7900
"""A fixed port keeps bookmarks valid."""


def web_console(
    *,
    port: Annotated[
        int | None,
        typer.Option(
            "--port",
            min=0,
            max=65535,
            metavar="PORT",
            help=f"0 selects a free port. Default: {DEFAULT_PORT}, or a free port if it is in use.",
        ),
    ] = None,
    host: Annotated[
        str,
        typer.Option(
            "--host", metavar="HOST", help="The address to listen on. The console has no TLS."
        ),
    ] = "127.0.0.1",
    insecure: Annotated[
        bool,
        typer.Option(
            "--insecure",
            envvar="KVORUM_INSECURE",
            help="Allow a --host that other machines can reach.",
        ),
    ] = False,
    no_browser: Annotated[
        bool, typer.Option("--no-browser", help="Only print the address.")
    ] = False,
    read_only: Annotated[bool, typer.Option("--read-only", help="Refuse all changes.")] = False,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = 5.0,
) -> None:
    """Open a web interface for the nodes, keys, flags, queues, streams and locks.

    The console uses your credentials. Everybody who has its address with the token has your
    permissions, in all namespaces: --namespace only selects the first page.
    Press Ctrl-C to stop it. docs/reference/console.md has its limits and its protections.
    """
    try:
        from kvorum._programs.console import context, monitor, server  # noqa: PLC0415 - of an extra
    except ModuleNotFoundError as error:
        if (error.name or "").startswith("kvorum"):
            raise
        raise InvalidArgument(
            f"the console needs {error.name}: {how_to_install('console')}"
        ) from None
    from kvorum._programs.admin.access import AccessAdmin  # noqa: PLC0415 - imports grpc

    if host and not (insecure or is_loopback_host(host)):
        raise InvalidArgument(
            f"with --host {host}, the token and the data would cross the network without"
            " encryption. Either use an SSH tunnel to 127.0.0.1, or accept this with --insecure"
        )
    first = choose_namespace(choose_target(target), namespace) or DEFAULT
    chosen = with_path(choose_target(target), "")
    place = parse_target(chosen)
    name = str(place.path.absolute() if isinstance(place, Directory) else place)

    async def serve(kv: KV) -> None:
        stopped = asyncio.Event()
        async with AsyncExitStack() as stack:
            stack.enter_context(system.on_signals((signal.SIGINT, signal.SIGTERM), stopped.set))
            nodes = None
            if isinstance(place, Cluster):
                nodes = monitor.Monitor(
                    await stack.enter_async_context(AccessAdmin(place.addresses))
                )
            state = context.Console(kv, name, nodes, read_only)
            address = await stack.enter_async_context(
                server.serving(state, listener, host, context.url_in(first, "/"))
            )
            _announce(address, name, read_only=read_only, as_json=as_json)
            if nodes is not None and nodes.banner is not None:
                console.warn(str(nodes.survey.refusal or nodes.banner.title.lower()))
            if not no_browser:
                _open_browser(address.single_use_url())
            await stopped.wait()

    with _listen(host, port) as listener:
        with_store(chosen, None, timeout, serve, helper=True)


def _listen(host: str, port: int | None) -> socket.socket:
    from kvorum._base.network.host_names import own_addresses, preferred_address  # noqa: PLC0415 - imports asyncio
    from kvorum._programs.console import server  # noqa: PLC0415 - needs the extra

    if not host:  # the system would listen on all addresses
        raise InvalidArgument("--host is empty: give an address such as 127.0.0.1")
    try:
        address = preferred_address(own_addresses(host))
        listener = server.listen(address, DEFAULT_PORT if port is None else port)
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise InvalidArgument(
                f"cannot listen on {host}: {error.strerror}. Check --host and --port"
            ) from None
        if port is None:
            return _listen(host, 0)
        raise InvalidArgument(
            f"port {port} is in use: give another one, or --port 0 for a free port"
        ) from None
    return listener


def _announce(address: Address, target: str, *, read_only: bool, as_json: bool) -> None:
    if as_json:
        print(json.dumps({"url": address.url, "target": target, "read_only": read_only}))
    else:
        kind = "read-only console" if read_only else "console"
        console.err().print(f"The {kind} for {escape(target)} runs until Ctrl-C:", soft_wrap=True)
        print(address.url)
    sys.stdout.flush()


def _open_browser(url: str) -> None:
    """Some browsers do not return until they are closed, so a thread waits for them."""
    import webbrowser  # noqa: PLC0415 - only this command needs it

    threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()
