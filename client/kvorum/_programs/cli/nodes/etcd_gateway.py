"""`kvorum etcd`: serves etcd's API until Ctrl-C or SIGTERM."""

import asyncio
import json
import logging
import signal
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

import kvorum
from kvorum import limits
from kvorum._base.platform import system
from kvorum._base.protocol.namespaces import DEFAULT
from kvorum._calls.target import Cluster, parse_target
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import JsonOption, TargetOption, TimeoutOption
from kvorum._programs.cli_base.store import choose_namespace, choose_target, with_path
from kvorum.errors import InvalidArgument, how_to_install
from kvorum.units import parse_size

if TYPE_CHECKING:
    from kvorum._programs.etcd.server.addresses import Address
    from kvorum._programs.etcd.server.running import Settings
    from kvorum._programs.etcd.server.users import Target

logger = logging.getLogger("kvorum.etcd")


def _option(text: str, metavar: str = "HOST:PORT") -> Any:
    return typer.Option(help=text, metavar=metavar)


Listen = Annotated[str, _option("The address for gRPC. The port 0 selects a free one.")]
HttpListen = Annotated[str, _option("The address for JSON, probes and metrics. '': none.")]
AdminListen = Annotated[str, _option("An address for only probes and metrics, without TLS.")]
Advertise = Annotated[
    list[str] | None,
    _option(
        "The address that gRPC clients get in the member list. Repeat it for other gateways."
        " Default: --listen."
    ),
]
HttpAdvertise = Annotated[
    list[str] | None,
    _option(
        "The address that JSON clients get in the member list."
        " Default: the address that the client has used."
    ),
]
AllowHost = Annotated[
    list[str] | None,
    _option("Another host name under which JSON clients may connect without TLS.", "NAME"),
]
Cert = Annotated[Path | None, _option("The certificate for TLS on both ports.", "FILE")]
Key = Annotated[Path | None, _option("Its private key.", "FILE")]
ClientCa = Annotated[Path | None, _option("Require client certificates of this CA.", "FILE")]
ClientTokens = Annotated[
    Path | None,
    _option("Tokens for gRPC clients, in files named after their certificates.", "DIRECTORY"),
]
Insecure = Annotated[
    bool,
    typer.Option(
        "--insecure",
        envvar="KVORUM_INSECURE",
        help="Serve other machines without TLS or access control.",
    ),
]
MaxRequestBytes = Annotated[
    int,
    typer.Option(
        min=limits.KIB, max=limits.MAX_TRANSACTION_BYTES, metavar="N", help="The largest request."
    ),
]
MemoryBytes = Annotated[
    str, _option("The memory limit of the process. Work that needs more is refused.", "SIZE")
]
ProgressInterval = Annotated[
    float,
    typer.Option(
        parser=seconds(limits.MIN_PROGRESS_INTERVAL_MS / 1000),
        metavar=METAVAR,
        help="How often an idle watch with progress_notify reports its revision.",
    ),
]


def etcd(
    *,
    listen: Listen = "127.0.0.1:2379",
    http_listen: HttpListen = "127.0.0.1:2381",
    admin_listen: AdminListen = "",
    advertise: Advertise = None,
    http_advertise: HttpAdvertise = None,
    allow_host: AllowHost = None,
    cert: Cert = None,
    key: Key = None,
    client_ca: ClientCa = None,
    client_tokens: ClientTokens = None,
    insecure: Insecure = False,
    max_request_bytes: MaxRequestBytes = limits.DEFAULT_ETCD_REQUEST_BYTES,
    memory_bytes: MemoryBytes = f"{limits.DEFAULT_ETCD_MEMORY_BYTES // limits.MIB}MiB",
    progress_interval: ProgressInterval = limits.DEFAULT_PROGRESS_INTERVAL_MS / 1000,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Serve etcd's v3 API, so that clients of etcd can use a store.

    The gateway keeps no state, so several can run side by side. With access control, the password
    of a user is a token. The credentials in the environment are only used for the checks of the
    gateway. Press Ctrl-C to stop it.
    """
    try:
        from kvorum._programs.etcd.server.running import Settings  # noqa: PLC0415 - needs the extra
    except ModuleNotFoundError as error:
        if (error.name or "").startswith("kvorum"):
            raise
        raise InvalidArgument(f"the gateway needs {error.name}: {how_to_install('etcd')}") from None
    if (cert is None) != (key is None) or (client_ca and not cert):
        raise typer.BadParameter("TLS needs both --cert and --key")
    if client_tokens is not None and not (client_ca and client_tokens.is_dir()):
        raise typer.BadParameter("--client-tokens must be a directory, and needs --client-ca")
    if any(":" in name or "/" in name for name in allow_host or ()):
        raise typer.BadParameter("--allow-host needs a name without a port, such as g1.example.org")
    settings = Settings(
        _address("--listen", listen),
        _address("--http-listen", http_listen) if http_listen else None,
        _address("--admin-listen", admin_listen) if admin_listen else None,
        [_address("--advertise", text) for text in advertise or ()],
        [_address("--http-advertise", text) for text in http_advertise or ()],
        allow_host or (),
        kvorum.TLS(client_ca, cert, key) if cert else None,
        client_tokens,
        max_request_bytes,
        progress_interval,
        _memory(memory_bytes),
        insecure,
    )
    store = _target(choose_target(target), namespace, timeout)
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    logger.setLevel(logging.INFO)
    with suppress(OSError, ValueError):
        system.raise_open_files_limit()
    with suppress(asyncio.CancelledError), asyncio.Runner(loop_factory=_loop_factory()) as runner:
        runner.run(_serve(store, settings, as_json=as_json))
    logger.info("the gateway has stopped")


def _memory(text: str) -> int:
    try:
        size_bytes = parse_size(text)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--memory-bytes") from None
    if size_bytes < 256 * limits.MIB:
        raise typer.BadParameter("a gateway needs at least 256MiB", param_hint="--memory-bytes")
    return size_bytes


def _address(option: str, text: str) -> Address:
    from kvorum._programs.etcd.server.addresses import Address  # noqa: PLC0415 - other commands start faster

    try:
        return Address.parse(text)
    except InvalidArgument as error:
        raise typer.BadParameter(str(error), param_hint=option) from None


def _target(chosen: str, namespace: str | None, timeout: float) -> Target:
    from kvorum._base.security.connection import Security  # noqa: PLC0415 - imports grpc
    from kvorum._programs.etcd.server.users import Target  # noqa: PLC0415 - imports grpc

    name = choose_namespace(chosen, namespace) or DEFAULT
    place = with_path(chosen, "")
    parsed = parse_target(place)
    if isinstance(parsed, Cluster):
        return Target(place, name, parsed.addresses, Security.from_environment().tls, timeout)
    return Target(place, name, timeout=timeout)


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """uvloop is faster, but does not exist for every system."""
    try:
        factory: Callable[[], asyncio.AbstractEventLoop] = import_module("uvloop").new_event_loop
    except ImportError:
        return asyncio.new_event_loop
    return factory


async def _serve(target: Target, settings: Settings, *, as_json: bool) -> None:
    from kvorum._programs.etcd.server.running import serving  # noqa: PLC0415 - needs the extra

    async def serve() -> None:
        async with (
            kvorum.open(
                target.place, namespace=target.namespace, timeout=target.timeout, helper=True
            ) as kv,
            serving(kv, target, settings) as urls,
        ):
            ports = {"gRPC": urls.grpc, "JSON": urls.http, "probes and metrics": urls.admin}
            listed = ", ".join(f"{name} at {url}" for name, url in ports.items() if url)
            logger.info(
                "serving the namespace %s of %s: %s", target.namespace, target.place, listed
            )
            if as_json:
                print(json.dumps(asdict(urls)), flush=True)
            await asyncio.Future()

    task = asyncio.create_task(serve())
    # A second signal must not interrupt the shutdown.
    with system.on_signals(
        (signal.SIGINT, signal.SIGTERM), lambda: task.cancelling() or task.cancel()
    ):
        await task
