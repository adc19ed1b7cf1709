"""Ends gRPC calls with an error: a google.rpc.Status in the trailing metadata.

gRPC clients reject trailing metadata above 8 KiB, and report RESOURCE_EXHAUSTED instead of the
error. An error may contain longer keys and values, so this module truncates them. An error within a
message of a stream has no such limit and is never truncated.
"""

from math import ceil
from typing import Any, NoReturn

import grpc
import grpc.aio
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status

from kvorum import limits
from kvorum._base.protocol.status import DETAILS_KEY

type Context = grpc.aio.ServicerContext[Any, Any]

_CODES = {code.value[0]: code for code in grpc.StatusCode}


async def abort(context: Context, status: Status) -> NoReturn:
    """End the call with the error. Its texts are truncated if a client would reject them."""
    fitting = fit(status)
    await context.abort(
        _CODES[fitting.code],
        fitting.message,
        trailing_metadata=((DETAILS_KEY, fitting.SerializeToString()),),
    )


def set_error(context: Context, status: Status) -> None:
    """Like `abort`, but the call ends when its handler returns, and leaves no reference cycle."""
    fitting = fit(status)
    context.set_code(_CODES[fitting.code])
    context.set_details(fitting.message)
    context.set_trailing_metadata(((DETAILS_KEY, fitting.SerializeToString()),))


def fit(status: Status) -> Status:
    """Return the status, with its longest texts truncated until it fits into trailing metadata.

    A truncated text ends with "…". The metadata entry `truncated` of the ErrorInfo names the
    entries that were truncated.
    """
    fitting, longest = status, limits.MAX_ERROR_BYTES
    while longest and _trailer_bytes(fitting) > limits.MAX_ERROR_BYTES:
        longest //= 2
        fitting = _cut(status, longest)
    return fitting


def _cut(status: Status, longest: int) -> Status:
    """Return a copy of the status in which no text has more than `longest` characters."""
    copy = Status(code=status.code, message=_cut_text(status.message, longest))
    for detail in status.details:
        info = ErrorInfo()
        if not detail.Unpack(info):
            copy.details.append(detail)
            continue
        truncated = sorted(name for name, text in info.metadata.items() if len(text) > longest)
        for name in truncated:
            info.metadata[name] = _cut_text(info.metadata[name], longest)
        if truncated:
            info.metadata["truncated"] = ",".join(truncated)
        copy.details.add().Pack(info)
    return copy


def _cut_text(text: str, longest: int) -> str:
    return text if len(text) <= longest else text[:longest] + "…"


def _trailer_bytes(status: Status) -> int:
    """Return the size of the status as gRPC sends it: the message, and the whole status in base64.

    In the message, gRPC percent-encodes all bytes except printable ASCII.
    """
    message: bytes = status.message.encode()
    encoded = sum(1 if 0x20 <= byte <= 0x7E and byte != ord("%") else 3 for byte in message)
    size: int = status.ByteSize()
    return encoded + 4 * ceil(size / 3)
