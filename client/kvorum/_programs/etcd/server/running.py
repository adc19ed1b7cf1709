"""Starts and stops a gateway."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvorum import limits
from kvorum._base.security import TLS
from kvorum._programs.etcd.server import monitor
from kvorum._programs.etcd.server.addresses import Address
from kvorum._programs.etcd.server.calls import Calls
from kvorum._programs.etcd.server.certificate import Certificate
from kvorum._programs.etcd.server.grpc_port import GrpcPort
from kvorum._programs.etcd.server.http_port import App, HttpPort
from kvorum._programs.etcd.server.json_api import JsonApi
from kvorum._programs.etcd.server.metrics import Metrics
from kvorum._programs.etcd.server.probes import Probes
from kvorum._programs.etcd.server.users import Target, Users
from kvorum.errors import InvalidArgument
from kvorum.kv import KV

GRACE_SECONDS: Final = 5.0
"""How long running calls can continue when the gateway stops."""
_NOTICE_SECONDS: Final = 0.2
"""How long streams continue after the ports have closed. A client must first learn that its
connection takes no new calls, so that it resumes its streams at another gateway."""
_OR_INSECURE: Final = "or accept this with --insecure or KVORUM_INSECURE=on"


@dataclass(frozen=True, slots=True)
class Settings:
    """The options of `kvorum etcd`, whose help explains them."""

    listen: Address
    http_listen: Address | None = None
    admin_listen: Address | None = None
    advertise: Sequence[Address] = ()
    http_advertise: Sequence[Address] = ()
    allowed_hosts: Sequence[str] = ()
    tls: TLS | None = None
    """The TLS files of the gateway's ports. `ca` verifies the certificates of clients."""
    client_tokens: Path | None = None
    max_request_bytes: int = limits.DEFAULT_ETCD_REQUEST_BYTES
    progress_seconds: float = limits.DEFAULT_PROGRESS_INTERVAL_MS / 1000
    memory_bytes: int = limits.DEFAULT_ETCD_MEMORY_BYTES
    insecure: bool = False

    @property
    def exposed(self) -> Address | None:
        """An address at which other machines can connect, unless `insecure` accepts that."""
        ports = () if self.insecure else (self.listen, self.http_listen)
        return next((one for one in ports if one is not None and not one.is_loopback), None)


@dataclass(frozen=True, slots=True)
class Urls:
    """Where a running gateway listens."""

    grpc: str
    http: str | None
    admin: str | None


@asynccontextmanager
async def serving(kv: KV, target: Target, settings: Settings) -> AsyncIterator[Urls]:
    """Serve during the block, which begins when the store has answered.

    The HTTP ports answer probes before that. `kv` is `target` with the credentials of the gateway.

    Raises:
        KvorumError: a port, the certificate or the store cannot be used, or other machines could
            use the gateway without TLS or without credentials.
    """
    if settings.exposed and settings.tls is None:
        raise InvalidArgument(
            f"other machines could read data and tokens at {settings.exposed}. Either add --cert"
            f" and --key (docs/etcd.md), {_OR_INSECURE}"
        )
    requires_tokens = bool(settings.exposed and settings.tls and not settings.tls.ca)
    async with AsyncExitStack() as stack:
        users = Users(target, kv, requires_tokens=requires_tokens)
        stack.push_async_callback(users.close)
        metrics = Metrics()
        calls = Calls(
            users,
            metrics,
            settings.max_request_bytes,
            settings.progress_seconds,
            settings.memory_bytes,
        )
        ports = _Ports(calls, settings)
        stack.push_async_callback(ports.stop)
        urls = ports.open(Probes(calls, metrics))
        await monitor.prepare(kv, target)
        if requires_tokens and not await users.is_enabled():
            raise InvalidArgument(
                f"the store has no access control, so other machines could read and change all"
                f" data at {settings.exposed}. Either run `kvorum auth enable`, add --client-ca"
                f" (docs/etcd.md), {_OR_INSECURE}"
            )
        await ports.start()
        following = asyncio.create_task(monitor.follow(kv, calls.set_leader))
        stack.push_async_callback(asyncio.wait, [following])
        stack.callback(following.cancel)
        yield urls


class _Ports:
    """The ports of one gateway."""

    def __init__(self, calls: Calls, settings: Settings) -> None:
        self._calls = calls
        self._settings = settings
        self._certificate = None if settings.tls is None else Certificate(settings.tls)
        self._scheme = "http" if settings.tls is None else "https"
        self._http: list[HttpPort] = []
        self._grpc: list[GrpcPort] = []

    def open(self, probes: Probes) -> Urls:
        settings = self._settings
        http = admin = None
        if settings.admin_listen is not None:
            admin = f"http://{self._serve_http(probes, settings.admin_listen, None)}"
        if settings.http_listen is not None:
            hosts = [address.host for address in (settings.http_listen, *settings.http_advertise)]
            api = JsonApi(
                self._calls,
                probes,
                names=[*hosts, *map(str.lower, settings.allowed_hosts)],
                client_urls=list(map(self._url, settings.http_advertise)),
            )
            http = self._url(self._serve_http(api, settings.http_listen, self._certificate))
        port = GrpcPort(self._calls, settings.listen, self._certificate, settings.client_tokens)
        self._grpc.append(port)
        return Urls(self._url(port.address), http, admin)

    async def start(self) -> None:
        """Begin to accept calls, and start the gRPC servers.

        gRPC clients get no connection before this, so they use their other gateways.
        """
        self._calls.start()
        for port in self._grpc:
            await port.start(
                list(map(self._url, self._settings.advertise or [port.address.reachable]))
            )

    async def stop(self) -> None:
        ports: list[HttpPort | GrpcPort] = [*self._http, *self._grpc]
        closing = asyncio.gather(*(port.stop(GRACE_SECONDS) for port in ports))
        await asyncio.wait([closing], timeout=_NOTICE_SECONDS)
        # The ports cancel the calls that outlast the grace time. These may still remove a key.
        await self._calls.stop(GRACE_SECONDS + 1)
        await closing

    def _url(self, address: Address) -> str:
        return f"{self._scheme}://{address}"

    def _serve_http(self, app: App, address: Address, certificate: Certificate | None) -> Address:
        listener = address.listen()
        self._http.append(HttpPort(app, listener, certificate.context() if certificate else None))
        return Address(address.host, listener.getsockname()[1])
