"""The calls of a node to other nodes outside of Raft: to create, join and verify a cluster."""

from collections.abc import Iterable

from kvorum._base.network.cluster_client import STATUS_TIMEOUT_SECONDS, ClusterClient
from kvorum._base.security.connection import Security
from kvorum_node.peers.security import PeerSecurity
from kvorumpb.v1.raft_pb2 import ConfirmEmptyRequest, ConfirmEmptyResponse


class PeerClient(ClusterClient):
    """Calls other nodes with the certificate of this node, or without TLS if it has none.

    It ignores the environment variables with the credentials of a client, such as KVORUM_TOKEN.
    """

    def __init__(self, addresses: Iterable[str] = (), *, security: PeerSecurity | None) -> None:
        super().__init__(addresses, security=security or Security())

    async def confirm_empty(self, address: str) -> ConfirmEmptyResponse:
        """Raises KvorumError unless an empty node at the address waits for a new cluster."""
        return await self._call(
            address,
            "ConfirmEmpty",
            ConfirmEmptyRequest(),
            ConfirmEmptyResponse,
            timeout=STATUS_TIMEOUT_SECONDS,
            service="Bootstrap",
        )
