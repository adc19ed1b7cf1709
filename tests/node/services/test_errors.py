"""Errors that are larger than a gRPC client accepts in trailing metadata."""

from pathlib import Path

import grpc
import grpc.aio
import pytest
from google.rpc.status_pb2 import Status

from kvorum import limits
from kvorum._base.protocol.status import from_status, to_status
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import InvalidArgument, KvorumError, Overloaded, UniqueViolation
from kvorum_node.services.errors import abort, fit
from kvorumpb.v1 import cluster_pb2, kv_pb2
from kvorumpb.v1.command_pb2 import IndexEntry
from tests.support.node.served import config_at, failure, serving
from tools.support.wire_client import details

# grpc.aio has one poller per process, which does not work with a second event loop.
in_one_loop = pytest.mark.asyncio(loop_scope="session")

# By default a client accepts some errors between 8 and 16 KiB, by chance.
STRICT = (("grpc.max_metadata_size", 8192), ("grpc.absolute_max_metadata_size", 8192))

LONG = 2 * limits.MAX_KEY_BYTES


def taken(value: str, owner: str, message: str = "taken") -> UniqueViolation:
    return UniqueViolation(message, operation=3, index="mail", value=value, owner=owner)


@in_one_loop
@pytest.mark.parametrize(
    "error",
    [
        taken("v" * LONG, "o" * LONG),
        taken("\\xff" * LONG, "ö" * LONG),
        taken("v", "🗝" * LONG, message="%" * LONG),
        taken("v", "o", message="é" * LONG),
        Overloaded("\n" * LONG),
    ],
    ids=["long", "escaped", "wide", "message", "retryable"],
)
async def test_an_error_fits_into_trailing_metadata(error: KvorumError) -> None:
    async def fail(request: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        await abort(context, to_status(error))

    server = grpc.aio.server()
    handler: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_unary_rpc_method_handler(fail)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("S", {"M": handler}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=STRICT) as channel:
        call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/S/M")
        raised = await failure(call(b""))
    await server.stop(None)
    assert raised.code().value[0] == error.code
    assert details(raised)[0].reason == error.reason


def test_only_long_texts_are_truncated_and_they_are_named() -> None:
    error = from_status(fit(to_status(taken("v" * LONG, "user:1"))))
    assert error.message == "taken"
    value = error.metadata["value"]
    assert value.endswith("…")
    assert 1000 < len(value) < LONG
    rest = {"operation": "3", "index": "mail", "owner": "user:1", "truncated": "value"}
    assert error.metadata == {"value": value, **rest}
    passed_on = from_status(fit(to_status(error)))
    assert passed_on.metadata == error.metadata


def test_a_short_error_is_not_changed() -> None:
    status = to_status(taken("v" * 1000, "o" * 1000))
    assert fit(status) is status
    assert fit(Status()) == Status()


@in_one_loop
async def test_unary_callers_get_errors_with_long_keys_and_names(tmp_path: Path) -> None:
    entry = IndexEntry(index="i", value=b"\xff" * limits.MAX_INDEX_VALUE_BYTES, unique=True)
    owner, other = (bytes([byte]) * limits.MAX_KEY_BYTES for byte in b"ab")
    async with serving(config_at(tmp_path, free_ports(1)[0])) as (client, _):
        await client.kv(kv_pb2.PutRequest(key=owner, index_entries=[entry]))
        raised = await failure(client.kv(kv_pb2.PutRequest(key=other, index_entries=[entry])))
        assert raised.code() is grpc.StatusCode.ALREADY_EXISTS
        info, _ = details(raised)
        assert info.reason == "UNIQUE_VIOLATION"
        assert info.metadata["truncated"] == "owner,value"
        assert owner.decode().startswith(info.metadata["owner"].removesuffix("…"))
        raised = await failure(client.cluster(cluster_pb2.AddMemberRequest(address="a" * LONG)))
        assert details(raised)[0].reason == InvalidArgument.reason
        raised = await failure(client.health("a" * LONG))
        assert raised.code() is grpc.StatusCode.NOT_FOUND
