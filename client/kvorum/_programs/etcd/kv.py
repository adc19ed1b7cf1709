"""The service KV: Range, Put, DeleteRange, Txn and Compact."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from kvorum._programs.etcd import revisions
from kvorum._programs.etcd.caller import Caller
from kvorum._programs.etcd.errors import Known
from kvorum._programs.etcd.memory import Reservation
from kvorum._programs.etcd.ranges import check_range, read_range
from kvorum._programs.etcd.records import header
from kvorum._programs.etcd.transactions import check_put, check_transaction, transact
from kvorum.errors import Compacted
from kvorumpb.etcd import etcd_pb2 as pb


async def range_(request: pb.RangeRequest, caller: Caller) -> pb.RangeResponse:
    check_range(request)

    async def read(memory: Reservation) -> pb.RangeResponse:
        response = pb.RangeResponse()
        response.header.CopyFrom(header(await read_range(caller.kv, request, response, memory)))
        return response

    return await _at_a_readable_revision(caller, read)


async def put(request: pb.PutRequest, caller: Caller) -> pb.PutResponse:
    if request.prev_kv or request.ignore_value or request.ignore_lease:
        done = await txn(pb.TxnRequest(success=[pb.RequestOp(request_put=request)]), caller)
        response = done.responses[0].response_put
        response.header.CopyFrom(done.header)
        return response
    check_put(request)
    lease = request.lease or None
    revision = await caller.kv.put(request.key, request.value, lease=lease, type="bytes")
    return pb.PutResponse(header=header(revision))


async def delete_range(request: pb.DeleteRangeRequest, caller: Caller) -> pb.DeleteRangeResponse:
    done = await txn(pb.TxnRequest(success=[pb.RequestOp(request_delete_range=request)]), caller)
    response = done.responses[0].response_delete_range
    response.header.CopyFrom(done.header)
    return response


async def txn(request: pb.TxnRequest, caller: Caller) -> pb.TxnResponse:
    check_transaction(request)
    return await _at_a_readable_revision(caller, partial(transact, caller.kv, request))


async def compact(request: pb.CompactionRequest, caller: Caller) -> pb.CompactionResponse:
    newest = await revisions.current(caller.kv)
    if request.revision < 1 or not await caller.kv.compact(request.revision, keep_changes=True):
        raise Known.COMPACTED.error()
    return pb.CompactionResponse(header=header(max(newest, request.revision)))


async def _at_a_readable_revision[Response: (pb.RangeResponse, pb.TxnResponse)](
    caller: Caller, run: Callable[[Reservation], Awaitable[Response]]
) -> Response:
    """Run a request again if it has seen an empty store, or was overtaken by a compaction.

    It has written nothing in both cases. A request for the newest revision can be overtaken because
    it reads in several steps.
    """
    for _ in range(2):
        with suppress(Compacted), Reservation(caller.memory.responses) as memory:
            response = await run(memory)
            if response.header.revision:
                return response
            await revisions.current(caller.kv)
    with Reservation(caller.memory.responses) as memory:
        return await run(memory)
