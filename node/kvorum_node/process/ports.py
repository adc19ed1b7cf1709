"""The gRPC servers of a node: several for clients, and one for peers if `peer_port` is set.

With TLS, the peer port requires a certificate from every client. It also offers the services for
clients, because other nodes forward calls to it, and administrators can use a certificate there.
"""

import asyncio
import errno
import socket
from collections.abc import Sequence
from typing import Final

import grpc
import grpc.aio
from grpc_health.v1 import health_pb2_grpc
from grpc_health.v1.health import SERVICE_NAME as HEALTH_SERVICE

from kvorum._base.network.host_names import Addresses, own_addresses, with_port
from kvorum._base.network.port_claim import claim_port, try_to_bind
from kvorum._base.platform import system, uninstrumented
from kvorum._base.platform.poller import prepare_poller
from kvorum.errors import KvorumError
from kvorum_node.access.audit import Audit
from kvorum_node.config import NodeConfig
from kvorum_node.node import Node
from kvorum_node.observability.probes import Probes
from kvorum_node.process.certificates import NodeCertificate
from kvorum_node.process.exposure import security_status
from kvorum_node.process.shared_port import SharedPort
from kvorum_node.process.termination import GRACE_SECONDS
from kvorum_node.services import access, cluster, health, kv, peers, watch
from kvorum_node.services.arrival import Arrivals
from kvorum_node.services.authentication import Authenticator
from kvorum_node.services.connections import ClientConnections
from kvorum_node.services.observer import Observer
from kvorum_node.services.options import PEER_OPTIONS, PING_OPTIONS, SERVER_OPTIONS
from kvorum_node.services.reflection import serve_reflection
from kvorum_node.services.relay import Relay
from kvorumpb.v1 import (  # noqa: F401 - reflection describes them
    access_pb2,
    cluster_pb2,
    kv_pb2,
    raft_pb2,
    watch_pb2,
)

_MAX_SERVERS: Final = 8
"""The maximum number of servers for clients. A server of grpc.aio accepts one call per iteration of
the event loop, which limits the rate of unary calls. The kernel distributes the connections among
the servers."""
_MIN_CONNECTIONS: Final = 250
"""The minimum number of connections per server. Each server has its own limit, and the connections
are not distributed evenly."""

_ABORT_SECONDS: Final = 0.5
"""How long streams may take to end when the ports close."""


class Ports:
    """All gRPC servers of the node."""

    def __init__(self, config: NodeConfig, node: Node, audit: Audit, probes: Probes) -> None:
        """Create the servers and their services, without binding the ports.

        `stop` closes `audit`. Raises CertificateInvalid if a certificate file cannot be used.
        """
        self._config = config
        self._router = node.router
        tls = config.node_tls
        self.certificate: Final = None if tls is None else NodeCertificate(tls, config.address)
        self.security_status: Final = security_status(node, config, self.certificate)
        self._audit = audit
        self._relayed: dict[str, str] = {}
        self._authenticator = Authenticator(
            node.replica.authorizer,
            self._audit,
            has_tls=tls is not None,
            requires_node_certificates=config.is_tls_required,
            relayed=self._relayed,
            inbound=node.inbound,
        )
        self._kv = kv.KvService(node)
        self._relay = Relay(node)
        self._shared: list[SharedPort] = []
        self._claims: list[socket.socket] = []
        clients = [
            self._kv.handler(),
            watch.WatchService(node, self._audit).handler(),
            cluster.ClusterService(node, self._kv.samples, self.security_status).handler(),
            access.AccessService(node).handler(),
        ]
        raft = peers.RaftService(node).handler()
        served = [kv.SERVICE, watch.SERVICE, cluster.SERVICE, access.SERVICE]
        is_optional = tls is not None and not config.is_tls_required
        self._max_peers = node.max_connections // 8 if config.peer_port else 0
        self._max_clients = node.max_connections - self._max_peers
        """The limits on the connections at the peer port and at the main port."""
        files = node.connection_files - self._max_peers
        if is_optional:
            files //= 3  # SharedPort needs three files for each connection.
            self._max_clients = min(self._max_clients, files)
        self._connections = ClientConnections(
            str(node), self._max_clients, is_for_memory=self._max_clients < files
        )
        count = 1 if is_optional else self._count_servers(self._max_clients)
        arrivals = Arrivals(node.admission.arrivals)
        observer = Observer(
            node.stats, self._authenticator, arrivals, self._relay, self._connections
        )
        self._servers = [
            _make_server(observer, self._max_clients, sharing=count) for _ in range(count)
        ]
        self._peers: list[grpc.aio.Server] = []
        if config.peer_port:
            observer = Observer(node.stats, self._authenticator, arrivals, self._relay)
            self._peers = [_make_server(observer, self._max_peers, is_for_peers=True)]
            self._peers[0].add_generic_rpc_handlers([raft, *clients] if tls else [raft])
        if not config.peer_port or is_optional:
            # While TLS is optional, some peers may not know the peer port yet.
            clients.append(raft)
            served.append(peers.SERVICE)
        healthy = health.HealthService(probes, served)
        for server in self._servers:
            server.add_generic_rpc_handlers(clients)
            health_pb2_grpc.add_HealthServicer_to_server(healthy, server)
            serve_reflection((*served, HEALTH_SERVICE), server)

    async def start(self) -> None:
        """Bind the ports and start the servers. Raises `AddressInUse`."""
        config = self._config
        for_all = config.tls_client_certificates or not config.peer_port
        hosts, port = await resolve_listen_address(config.listen)
        await self._bind(
            self._servers, hosts, port, self._max_clients, requires_certificate=for_all
        )
        if config.peer_port:
            await self._bind(
                self._peers, hosts, config.peer_port, self._max_peers, requires_certificate=True
            )
        for server in (*self._servers, *self._peers):
            await server.start()

    async def stop(self) -> None:
        """Close the ports. In a graceful shutdown, answer the running unary calls first."""
        if self._router.is_draining:
            await self._kv.running.finish(GRACE_SECONDS)
        servers = (*self._servers, *self._peers)
        await asyncio.gather(*(server.stop(_ABORT_SECONDS) for server in servers))
        for claim in self._claims:
            claim.close()
        for port in self._shared:
            await port.stop()
        await self._connections.close()
        await self._kv.close()
        await self._relay.close()
        self._audit.close()

    @staticmethod
    def _count_servers(connections: int) -> int:
        if not system.IS_LINUX:  # macOS gives all connections of a shared port to one server
            return 1
        return min(_MAX_SERVERS, max(1, connections // _MIN_CONNECTIONS))

    async def _bind(
        self,
        servers: Sequence[grpc.aio.Server],
        hosts: Addresses,
        port: int,
        connections: int,
        *,
        requires_certificate: bool,
    ) -> None:
        try:
            if self.certificate is None or self._config.is_tls_required:
                for host in hosts:
                    if len(servers) > 1:
                        self._claims.append(claim_port(host, port))
                    for server in servers:
                        address = with_port(host, port)
                        self._add_port(server, address, requires_certificate=requires_certificate)
                return
            [server] = servers
            shared = SharedPort(
                secured_port=self._add_port(
                    server, "127.0.0.1:0", requires_certificate=requires_certificate
                ),
                plain_port=server.add_insecure_port("127.0.0.1:0"),
                max_connections=connections,
                relayed=self._relayed,
            )
            await shared.start(hosts, port)
        except (RuntimeError, OSError) as error:
            host = self._config.listen.rpartition(":")[0]
            raise address_in_use(f"{host}:{port}") from error
        self._shared.append(shared)

    def _add_port(
        self, server: grpc.aio.Server, address: str, *, requires_certificate: bool
    ) -> int:
        """Bind the server to the address, with TLS if configured. Return the port number."""
        if self.certificate is None:
            return server.add_insecure_port(address)
        credentials = self.certificate.credentials(requires_certificate=requires_certificate)
        return server.add_secure_port(address, credentials)


def _make_server(
    observer: Observer, connections: int, sharing: int = 1, *, is_for_peers: bool = False
) -> grpc.aio.Server:
    """Create a gRPC server without services or ports.

    `sharing` is the number of servers that share the port and the limit on connections.
    """
    prepare_poller()
    return uninstrumented.server(
        interceptors=[observer],
        options=[
            *(dict(SERVER_OPTIONS) | (PEER_OPTIONS if is_for_peers else {})).items(),
            *PING_OPTIONS,
            ("grpc.so_reuseport", int(sharing > 1)),
            ("grpc.max_allowed_incoming_connections", connections // sharing),
        ],
    )


class AddressInUse(KvorumError):
    """The address to listen on cannot be bound."""

    reason = "ADDRESS_IN_USE"


_REASONS: Final = {
    errno.EADDRINUSE: "the port is in use",
    errno.EADDRNOTAVAIL: "this machine does not have the address",
    errno.EACCES: "this user may not use the port: choose one above 1023",
}


async def resolve_listen_address(address: str) -> tuple[Addresses, int]:
    """Return the IP addresses and the port to bind for host:port. Raises `AddressInUse`."""
    host, _, port = address.rpartition(":")
    try:
        return await asyncio.to_thread(own_addresses, host.strip("[]")), int(port)
    except OSError as error:
        raise AddressInUse(f"cannot listen on {address}: {_describe(error)}") from error


def address_in_use(address: str) -> AddressInUse:
    return AddressInUse(f"cannot listen on {address}: {_find_reason(address)}")


def _find_reason(address: str) -> str:
    """Bind the address again to find the reason, because gRPC does not report it."""
    host, _, port = address.rpartition(":")
    try:
        try_to_bind(host.strip("[]"), int(port))
    except OSError as error:
        return _describe(error)
    return "the port was in use"


def _describe(error: OSError) -> str:
    if isinstance(error, socket.gaierror):
        return f"the host is unknown ({error.strerror})"
    return _REASONS.get(error.errno or 0, str(error.strerror))
