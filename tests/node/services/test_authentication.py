"""Tests every method with every kind of caller against a table. A new method needs an entry."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
import pytest_asyncio
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor import MethodDescriptor
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from kvorum._base.network.channels import connect
from kvorum._base.protocol.status import from_rpc_error
from kvorum._base.security.connection import Security
from kvorum_node.services.authentication import METHODS, Throttle
from kvorumpb.v1 import access_pb2, cluster_pb2, kv_pb2, raft_pb2, watch_pb2
from tests.support.node.secured import CALLERS, SecuredNode, secured_node

pytestmark = pytest.mark.slow

FILES = (access_pb2, cluster_pb2, kv_pb2, raft_pb2, watch_pb2, health_pb2, reflection_pb2)
KEY = b"a:1"

ANYONE = dict.fromkeys(CALLERS, "")
USERS = ANYONE | {"anonymous": "UNAUTHENTICATED"}
ADMINISTRATORS = dict.fromkeys(CALLERS, "PERMISSION_DENIED") | {
    "anonymous": "UNAUTHENTICATED",
    "administrator": "",
    "node": "",
}
NODES = dict.fromkeys(CALLERS, "UNAUTHENTICATED") | {"node": ""}
READERS = USERS | {"stranger": "PERMISSION_DENIED"}
WRITERS = READERS | {"reader": "PERMISSION_DENIED"}

TABLE: dict[str, dict[str, str]] = {
    "grpc.health.v1.Health/Check": ANYONE,
    "grpc.health.v1.Health/Watch": ANYONE,
    "grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": USERS,
    "kvorumpb.v1.Access/ChangeAccess": ADMINISTRATORS,
    "kvorumpb.v1.Access/GetAccess": ADMINISTRATORS,
    "kvorumpb.v1.Access/GetCaller": USERS,
    "kvorumpb.v1.Cluster/AddMember": ADMINISTRATORS,
    "kvorumpb.v1.Cluster/Compact": ADMINISTRATORS,
    "kvorumpb.v1.Cluster/GetContentHash": ADMINISTRATORS,
    "kvorumpb.v1.Cluster/GetStatus": USERS,
    "kvorumpb.v1.Cluster/GetVerification": ADMINISTRATORS,
    "kvorumpb.v1.Cluster/PromoteMember": ADMINISTRATORS,
    "kvorumpb.v1.Cluster/RemoveMember": ADMINISTRATORS,
    "kvorumpb.v1.Cluster/RestoreNamespace": ADMINISTRATORS,
    "kvorumpb.v1.Cluster/SampleCalls": ADMINISTRATORS,
    "kvorumpb.v1.Cluster/SaveSnapshot": ADMINISTRATORS,
    "kvorumpb.v1.Cluster/TransferLeadership": ADMINISTRATORS,
    "kvorumpb.v1.Cluster/Verify": ADMINISTRATORS,
    "kvorumpb.v1.KV/ChangeNamespaces": ADMINISTRATORS,
    "kvorumpb.v1.KV/Delete": WRITERS,
    "kvorumpb.v1.KV/Get": READERS,
    "kvorumpb.v1.KV/GetNamespaces": USERS,
    "kvorumpb.v1.KV/List": READERS,
    "kvorumpb.v1.KV/Put": WRITERS,
    "kvorumpb.v1.KV/RegisterClient": WRITERS,
    "kvorumpb.v1.KV/Session": READERS,
    "kvorumpb.v1.KV/Txn": WRITERS,
    "kvorumpb.v1.Raft/InstallSnapshot": NODES,
    "kvorumpb.v1.Raft/Stream": NODES,
    "kvorumpb.v1.Watch/Watch": READERS,
}
"""The expected error reason for each caller. Empty if the method runs, whatever it returns."""

STREAMS = {"Session": 2, "Watch": 1, "ServerReflectionInfo": 1}
"""Streaming methods, with the responses that show whether the first request was refused."""

REQUESTS: dict[str, Any] = {
    "KV/Get": kv_pb2.GetRequest(key=KEY),
    "KV/List": kv_pb2.ListRequest(prefix=KEY),
    "KV/Put": kv_pb2.PutRequest(key=KEY),
    "KV/Delete": kv_pb2.DeleteRequest(key=KEY),
    "KV/RegisterClient": kv_pb2.RegisterClientRequest(client_id=1),
    "KV/Session": kv_pb2.SessionRequest(calls=[kv_pb2.Call(id=1, get={"key": KEY})]),
    "KV/Txn": kv_pb2.TxnRequest(transaction={"operations": [{"put": {"key": KEY}}]}),
    "Watch/Watch": watch_pb2.WatchRequest(begin={"watch_id": 1, "key": KEY}),
}


def methods() -> dict[str, MethodDescriptor]:
    """All methods of the protocol, by their paths. A node with data does not offer Bootstrap."""
    return {
        f"{service.full_name}/{method.name}": method
        for file in FILES
        for service in file.DESCRIPTOR.services_by_name.values()
        if service.name != "Bootstrap"
        for method in service.methods
    }


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[SecuredNode]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Throttle, "DELAY_SECONDS", 0.0)
        async with secured_node(Path(tmp_path_factory.mktemp("secured"))) as node:
            yield node


def test_every_method_has_an_entry() -> None:
    newer = {"grpc.health.v1.Health/List"}  # than the oldest version of gRPC that is supported
    assert TABLE.keys() | newer == methods().keys() | newer
    assert {path.removeprefix("/") for path in METHODS} == methods().keys() | newer


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("caller", [caller for caller in CALLERS if caller != "node"])
async def test_methods_allowed_with_a_token(node: SecuredNode, caller: str) -> None:
    """Calls the port for clients, which does not serve the Raft service."""
    outcomes = await call_all(node.address, node.security(caller))
    raft = {path for path in TABLE if ".Raft/" in path}
    assert {outcomes.pop(path) for path in raft} == {"not served"}
    assert outcomes == {path: TABLE[path][caller] for path in outcomes}


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("certificate", "caller"),
    [("n1", "node"), ("root", "administrator"), ("reader", "reader"), ("writer", "writer")],
)
async def test_methods_allowed_with_a_certificate(
    node: SecuredNode, certificate: str, caller: str
) -> None:
    """Calls the port for peers, which does not serve health and reflection."""
    security = Security(node.certificates.tls(certificate, node.config.peer_port))
    outcomes = await call_all(node.address, security)
    general = {path for path in TABLE if path.startswith("grpc.")}
    assert {outcomes.pop(path) for path in general} == {"not served"}
    assert outcomes == {path: TABLE[path][caller] for path in outcomes}


@pytest.mark.asyncio(loop_scope="module")
async def test_a_forwarded_call_has_the_rights_of_its_caller(node: SecuredNode) -> None:
    """It does not have the rights of the node.

    With older rules, the node may have admitted anybody.
    """
    security = Security(node.certificates.tls("n1", node.config.peer_port))
    token = node.tokens["reader"]
    by_token = ("authorization", f"Bearer {token}")
    by_certificate = ("kvorum-certificate-bin", b"writer\0urn:kvorum:client")
    by_node = ("kvorum-certificate-bin", b"n1\0urn:kvorum:node")
    reasons = {}
    async with connect(node.address, security) as channel:
        for name, *credentials in (
            ("nothing",),
            ("a reader", by_token),
            ("a writer", by_certificate),
            ("a node", by_node),
        ):
            put = channel.unary_unary(
                "/kvorumpb.v1.KV/Put",
                request_serializer=kv_pb2.PutRequest.SerializeToString,
                response_deserializer=kv_pb2.PutResponse.FromString,
            )
            try:
                metadata = (("kvorum-forwarded", "n2"), *credentials)
                await put(kv_pb2.PutRequest(key=KEY), timeout=10, metadata=metadata)
            except grpc.aio.AioRpcError as error:
                reasons[name] = reason_of(error)
    assert reasons == {"nothing": "UNAUTHENTICATED", "a reader": "PERMISSION_DENIED"}


async def call_all(address: str, security: Security) -> dict[str, str]:
    async with connect(address, security) as channel:
        served = {path: method for path, method in methods().items() if path in TABLE}
        return {path: await outcome_of(channel, path, one) for path, one in served.items()}


async def outcome_of(channel: grpc.aio.Channel, path: str, method: MethodDescriptor) -> str:
    """PERMISSION_DENIED, UNAUTHENTICATED or "not served"; empty for everything else."""
    for _ in range(20):
        try:
            return await outcome_of_attempt(channel, path, method)
        except grpc.aio.AioRpcError as error:
            # gRPC loses the status if the call ends while the request is being written.
            if "execute_batch" not in error.debug_error_string():
                return reason_of(error)
    raise AssertionError(f"no status of {path} in 20 attempts")


async def outcome_of_attempt(channel: grpc.aio.Channel, path: str, method: MethodDescriptor) -> str:
    request_type = message_factory.GetMessageClass(method.input_type)
    response_type = message_factory.GetMessageClass(method.output_type)
    request = REQUESTS.get(path.rsplit(".", 1)[1], request_type())
    call = channel.stream_stream(
        f"/{path}",
        request_serializer=request_type.SerializeToString,
        response_deserializer=response_type.FromString,
    )(timeout=10, wait_for_ready=True)
    responses: list[Any] = []
    try:
        await call.write(request)
        if path.rsplit("/", 1)[1] not in STREAMS:
            await call.done_writing()
        while len(responses) < STREAMS.get(path.rsplit("/", 1)[1], 1):
            response = await call.read()
            if response is grpc.aio.EOF:
                break
            responses.append(response)
    except asyncio.InvalidStateError:
        pass  # the call has ended, and its status has the reason
    if responses:
        call.cancel()
        denied = any(b"PERMISSION_DENIED" in one.SerializeToString() for one in responses)
        return "PERMISSION_DENIED" if denied else ""
    if await call.code() is not grpc.StatusCode.OK:
        await call.wait_for_connection()  # raises the error
    return ""


def reason_of(error: grpc.aio.AioRpcError) -> str:
    if error.code() is grpc.StatusCode.UNIMPLEMENTED:
        return "not served"
    reason = from_rpc_error(error).reason
    return reason if reason in ("PERMISSION_DENIED", "UNAUTHENTICATED") else ""


def test_the_pool_has_no_other_service() -> None:
    """This proves that `FILES` is complete."""
    pool = descriptor_pool.Default()
    files = {
        path.stem.removesuffix("_pb2") for path in Path(kv_pb2.__file__).parent.glob("*_pb2.py")
    }
    served = {
        service
        for name in files
        for service in pool.FindFileByName(f"kvorumpb/v1/{name}.proto").services_by_name
    } - {"Bootstrap"}
    assert served == {path.split("/")[0].rsplit(".", 1)[1] for path in TABLE if "kvorumpb" in path}
