"""A forwarded call that is repeated at a new leader: which calls may be, and which reply counts.

Rules:

- A write that the former leader may have received is repeated only if it has a number. The state
  machine then applies it once.
- The reply to the repeat counts if it is a result. Otherwise the first attempt may still have one:
  a leader that has handed over answers its calls, also those whose result is too large to store.
- An error says "not applied" only if this is true of both attempts.
"""

import asyncio

from kvorum._base.protocol.status import from_status
from kvorum.errors import OperationFailed
from kvorumpb.v1.kv_pb2 import Call, Reply


def is_numbered(call: Call) -> bool:
    request = call.WhichOneof("request")
    return request in ("put", "delete", "txn") and getattr(call, request).HasField("origin")


def combine(
    outcome: asyncio.Future[Reply],
    first: asyncio.Future[Reply],
    repeat: asyncio.Future[Reply],
    *,
    is_write: bool,
) -> None:
    """Resolve `outcome` from both attempts. They are cancelled when `outcome` is done."""

    def check(_: object) -> None:
        if outcome.done():
            first.cancel()
            repeat.cancel()
        elif repeat.done() and _is_result(repeat.result(), is_write=is_write):
            outcome.set_result(repeat.result())
        elif repeat.done() and first.done():
            outcome.set_result(_choose(first.result(), repeat.result(), is_write=is_write))

    for future in (outcome, first, repeat):
        future.add_done_callback(check)


def _is_result(reply: Reply, *, is_write: bool) -> bool:
    """Whether the reply is valid for the call, and not only for one attempt."""
    if not reply.HasField("error"):
        return True
    error = from_status(reply.error, write=is_write)
    return isinstance(error, OperationFailed) if is_write else not error.retryable


def _choose(first: Reply, repeat: Reply, *, is_write: bool) -> Reply:
    """Choose the reply if the repeat has no result."""
    if _is_result(first, is_write=is_write):
        return first
    in_doubt = (
        reply for reply in (repeat, first) if from_status(reply.error, write=is_write).maybe_applied
    )
    return next(in_doubt, repeat)
