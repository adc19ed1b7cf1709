"""Converts exceptions to google.rpc.Status and back.

An exception is sent as its code, its message, and an ErrorInfo with its reason, the domain "kvorum"
and its metadata. A retryable exception also has a RetryInfo, which says how long to wait before the
next attempt.

The classes in errors.py contain the mapping. If the answer to a write does not say whether the
write was applied, the exception says that it may have been applied.
"""

import re
from collections.abc import Iterator
from math import ceil
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status

from kvorum.errors import (
    Code,
    DeadlineExceeded,
    InvalidArgument,
    KvorumError,
    NoNodeReachable,
    OperationFailed,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
)

if TYPE_CHECKING:
    from grpc.aio import AioRpcError

DOMAIN: Final = "kvorum"
DEFAULT_RETRY_DELAY_MS: Final = 50
DETAILS_KEY: Final = "grpc-status-details-bin"
"""The key of the Status in the trailing metadata. All gRPC libraries use it."""


def _family(root: type[KvorumError]) -> Iterator[type[KvorumError]]:
    yield root
    for child in root.__subclasses__():
        yield from _family(child)


_BY_REASON: Final = {cls.reason: cls for cls in _family(KvorumError) if "reason" in cls.__dict__}

# For reasons that this version does not know, because the node is newer.
_BY_CODE: Final[dict[int, type[KvorumError]]] = {
    Code.INVALID_ARGUMENT: InvalidArgument,
    Code.NOT_FOUND: InvalidArgument,
    Code.FAILED_PRECONDITION: OperationFailed,
    Code.OUT_OF_RANGE: OperationFailed,
    Code.UNAVAILABLE: Unavailable,
    Code.RESOURCE_EXHAUSTED: Overloaded,
    Code.DEADLINE_EXCEEDED: DeadlineExceeded,
    Code.ABORTED: OutcomeUnknown,
}

_CANNOT_CONNECT: Final = re.compile(
    r"^failed to connect to all addresses; last error: \w+: (ipv[46]:)?(?P<address>\S+: )"
    r"(Failed to connect to remote host: )?(connect: )?"
)
"""The text of gRPC before a reason such as "Connection refused (111)"."""

_IN_DOUBT: Final = frozenset({Code.UNKNOWN, Code.INTERNAL})


def to_status(error: KvorumError, *, retry_delay_ms: int | None = None) -> Status:
    """Convert an exception to a Status.

    The RetryInfo of a retryable exception contains `retry_delay_ms`. If it is None, it contains the
    delay with which this client has received the exception, or else the default.
    """
    status = Status(code=error.code, message=error.message)
    status.details.add().Pack(
        ErrorInfo(reason=error.reason, domain=DOMAIN, metadata=error.metadata)
    )
    if error.retryable:
        if retry_delay_ms is None:
            asked = error.retry_delay_seconds
            retry_delay_ms = DEFAULT_RETRY_DELAY_MS if asked is None else ceil(asked * 1000)
        retry = RetryInfo()
        retry.retry_delay.FromMilliseconds(retry_delay_ms)
        status.details.add().Pack(retry)
    return status


def from_status(status: Status, *, write: bool = False) -> KvorumError:
    """Convert a Status to an exception. `write` says whether it answers a write."""
    info = ErrorInfo()
    if not any(detail.Unpack(info) for detail in status.details) or info.domain != DOMAIN:
        return _foreign(status.code, status.message, write=write)
    if write and status.code in _IN_DOUBT:
        return OutcomeUnknown(status.message, **info.metadata)
    cls = _BY_REASON.get(info.reason) or _BY_CODE.get(status.code, KvorumError)
    error = _build(cls, status.message, dict(info.metadata), write=write)
    error.retry_delay_seconds = _retry_delay_seconds(status)
    return error


def _retry_delay_seconds(status: Status) -> float | None:
    retry = RetryInfo()
    if any(detail.Unpack(retry) for detail in status.details):
        return float(retry.retry_delay.seconds + retry.retry_delay.nanos / 1e9)
    return None


def from_rpc_error(error: AioRpcError, *, write: bool = False) -> KvorumError:
    """Convert the error of a failed RPC. It contains a Status if a node has sent it."""
    for key, value in error.trailing_metadata():
        if key == DETAILS_KEY and isinstance(value, bytes):
            return from_status(Status.FromString(value), write=write)
    return _foreign(int(error.code().value[0]), describe(error), write=write)


def describe(error: AioRpcError) -> str:
    """Return the text of an error. For a failed connection, it contains only address and reason."""
    return _CANNOT_CONNECT.sub(
        lambda found: unquote(found["address"] or ""), error.details() or error.code().name
    )


def is_from_node(error: AioRpcError) -> bool:
    """Return whether a node has sent the error. Otherwise gRPC has created it."""
    return any(key == DETAILS_KEY for key, _ in error.trailing_metadata())


def _build(
    cls: type[KvorumError], message: str, metadata: dict[str, str], *, write: bool
) -> KvorumError:
    error: KvorumError
    if issubclass(cls, NoNodeReachable):
        error = cls(message, nodes=metadata.get("nodes", "").split(","))
    elif issubclass(cls, DeadlineExceeded):
        error = cls(message, maybe_applied=write)
    else:
        error = cls(message)
    # Not passed to the constructor, because a metadata key can have the name of another parameter.
    error.metadata = metadata
    return error


def _foreign(code: int, message: str, *, write: bool) -> KvorumError:
    """Convert an error that kvorum has not created, but gRPC or a proxy."""
    if code == Code.DEADLINE_EXCEEDED:
        return DeadlineExceeded(message, maybe_applied=write)
    if write:
        return OutcomeUnknown(message)
    # A server that stops ends the calls that it has not accepted yet as CANCELLED.
    if code in (Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED, Code.CANCELLED):
        return Unavailable(message)
    return KvorumError(message)
