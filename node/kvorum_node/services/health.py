"""The standard health service of gRPC. It reports the same state as /readyz.

    "", KV, Watch, Access    SERVING while the node is ready (observability/readiness.py)
    Cluster, Raft            SERVING as soon as the process accepts calls: members elect a leader
                             over Raft, and operators need Cluster to repair a cluster without one
    all services             NOT_SERVING as soon as the process has been told to shut down

The implementation in grpcio-health-checking is not used: when one client stops watching a service,
it forgets all other clients that watch the same service.
"""

from collections.abc import Collection

from google.rpc.status_pb2 import Status
from grpc_health.v1 import health_pb2_grpc
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse

from kvorum.errors import Code
from kvorum_node.observability.probes import Probes
from kvorum_node.services import cluster, peers
from kvorum_node.services.errors import Context, abort

_WITHOUT_A_LEADER = frozenset({cluster.SERVICE, peers.SERVICE})


class HealthService(health_pb2_grpc.HealthServicer):
    def __init__(self, probes: Probes, services: Collection[str]) -> None:
        self._probes = probes
        self._services = frozenset({"", *services})

    async def Check(  # noqa: N802 - the protocol defines the name
        self, request: HealthCheckRequest, context: Context
    ) -> HealthCheckResponse:
        if request.service not in self._services:
            unknown = f"unknown service {request.service!r}"
            await abort(context, Status(code=Code.NOT_FOUND, message=unknown))
        return HealthCheckResponse(status=self._status(request.service))

    async def Watch(  # noqa: N802 - the protocol defines the name
        self, request: HealthCheckRequest, context: Context
    ) -> None:
        said: int | None = None
        while True:
            change = self._probes.change
            status = self._status(request.service)
            if status != said:
                await context.write(HealthCheckResponse(status=status))
            said = status
            await change.wait()

    def _status(self, service: str) -> int:
        if service not in self._services:
            return HealthCheckResponse.SERVICE_UNKNOWN
        serves = self._probes.is_ready or service in _WITHOUT_A_LEADER
        if serves and not self._probes.is_ending:
            return HealthCheckResponse.SERVING
        return HealthCheckResponse.NOT_SERVING
