"""The gRPC server of an empty node that waits for a new cluster (bootstrap/founding.py).

It uses the port at which other nodes would ask this node for its status. All calls except
ConfirmEmpty fail with UNAVAILABLE, so that clients and peers retry as if the port were closed.
"""

from typing import Any, Final

import grpc
import grpc.aio

from kvorum._base.network.host_names import with_port
from kvorum._base.platform import uninstrumented
from kvorum._base.platform.poller import prepare_poller
from kvorum_node.config import NodeConfig
from kvorum_node.process.certificates import NodeCertificate
from kvorum_node.process.ports import address_in_use, resolve_listen_address
from kvorum_node.services.errors import Context
from kvorum_node.storage.data_directory import stored_identity
from kvorum_node.storage.directory_lock import is_open
from kvorumpb.v1.raft_pb2 import ConfirmEmptyResponse

_METHOD: Final = "/kvorumpb.v1.Bootstrap/ConfirmEmpty"

_CLOSE_SECONDS: Final = 0.5
"""How long calls may take to end. Otherwise, they would fail with CANCELLED."""


class EmptyPort(grpc.GenericRpcHandler):
    """The server with which a node confirms that it is empty. It can be reopened after `close`."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._server: grpc.aio.Server | None = None
        self._confirmation = b""

    async def open(self, confirmation: ConfirmEmptyResponse) -> None:
        """Start the server. Raises `AddressInUse` or `CertificateInvalid`."""
        self._confirmation = confirmation.SerializeToString()
        address, tls = self._config.listen, self._config.node_tls
        if tls is not None and tls.port:
            address = f"{address.rpartition(':')[0]}:{tls.port}"
        hosts, port = await resolve_listen_address(address)
        prepare_poller()
        server = uninstrumented.server(handlers=[self], options=[("grpc.so_reuseport", 0)])
        try:
            for host in hosts:
                if tls is None:
                    server.add_insecure_port(with_port(host, port))
                else:
                    credentials = NodeCertificate(tls).credentials(requires_certificate=True)
                    server.add_secure_port(with_port(host, port), credentials)
        except RuntimeError as error:
            raise address_in_use(address) from error
        self._server = server
        await server.start()

    async def close(self) -> None:
        if self._server is not None:
            await self._server.stop(_CLOSE_SECONDS)
            self._server = None

    def service(
        self, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any]:
        if handler_call_details.method == _METHOD:
            return grpc.unary_unary_rpc_method_handler(self._confirm)
        return grpc.stream_unary_rpc_method_handler(self._refuse)

    async def _confirm(self, _: bytes, context: Context) -> bytes:
        path = self._config.data_dir
        if is_open(path) or stored_identity(path) is not None:  # by `kvorum init`, for example
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, f"{path} is in use")
        return self._confirmation

    async def _refuse(self, _: object, context: Context) -> None:
        await context.abort(grpc.StatusCode.UNAVAILABLE, "the node is waiting for its cluster")
