"""Keeps the error with which a node has ended a stream while the caller was still writing.

The write then fails, and grpc.aio replaces the status of the call with "Internal error from Core".
It can do so before any other task runs, so only a callback reliably sees the status of the node.
"""

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Final

import grpc.aio

from kvorum._base.protocol.status import is_from_node

WRITE_ERRORS: Final = (grpc.aio.AioRpcError, grpc.aio.InternalError, asyncio.InvalidStateError)
"""What `write` and `done_writing` raise if their stream has ended. The class depends on the moment
of the end, so a writer ignores them all, and reads the reason from the call."""

_FAILED_WRITE: Final = "Internal error from Core"


@contextmanager
def original_error(call: grpc.aio.Call) -> Iterator[None]:
    """If the block raises an error of gRPC, raise the error that has ended the call instead.

    If that error is unknown, the connection has broken during a write, which is UNAVAILABLE.
    """
    errors: list[grpc.aio.AioRpcError] = []

    def keep_error(_: object) -> None:
        if call.cancelled():
            return
        try:
            # A callback cannot await. After the end of a call, this coroutine raises its status
            # without suspending.
            with closing(call.wait_for_connection()) as status, suppress(StopIteration):
                status.send(None)
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.INTERNAL or is_from_node(error):
                errors.append(error.with_traceback(None))

    call.add_done_callback(keep_error)
    try:
        yield
    except grpc.aio.AioRpcError as error:
        if errors:
            raise errors.pop() from None
        if error.code() == grpc.StatusCode.INTERNAL and error.details() == _FAILED_WRITE:
            empty = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(
                grpc.StatusCode.UNAVAILABLE, empty, empty, "the connection was lost"
            ) from None
        raise
