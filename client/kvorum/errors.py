"""All exceptions of kvorum, for clients and nodes.

    KvorumError
    ├── InvalidArgument         the request is wrong: a retry is useless
    │   ├── LimitExceeded       something is larger than its limit
    │   ├── InvalidCursor       the cursor was altered, or belongs to another list
    │   ├── InvalidToken        the token of a session or a user is malformed
    │   ├── InvalidTarget       `open` does not understand the target
    │   ├── NamespaceNotFound   it was never created, or was dropped
    │   ├── NamespaceExists
    │   ├── CrossPartition      the call needs one partition, and its keys can be in several
    │   ├── Compacted           the revision is no longer in the history
    │   └── FutureRevision      the store has not reached the revision
    ├── OperationFailed         an operation failed; nothing was written
    │   ├── NotAnInteger
    │   ├── IntegerOverflow
    │   ├── OutOfBounds         the sum of an add is outside its bounds
    │   ├── UniqueViolation     another record has the same value in a unique index
    │   ├── KeyNotFound         a put that keeps the value or the lease has found no record
    │   ├── LeaseNotFound       the lease was never granted, has expired or was revoked
    │   ├── LeaseExists
    │   ├── RateLimited         a rate limit of the transaction has no room
    │   ├── StreamEnded         the stream accepts no further entries
    │   ├── RangeTooLarge       a transaction examines too many records, or replaces too many
    │   │                       bytes
    │   └── ResultTooLarge      a transaction returns too much data
    ├── Conflict                a check of a transaction failed; nothing was written
    ├── BatchIncomplete         some items of a batch were not written
    ├── BatchInterrupted        a bulk operation has ended early; `done` says where to continue
    ├── DecodeError             a value does not have the requested type
    ├── IndexIncomplete         an index of a collection does not contain all records yet
    ├── IndexRequired           a collection has an index that the writer cannot compute
    ├── UnknownFlag             there is no feature flag with this name
    ├── LockTimeout             a lock was not acquired in time
    ├── LockLost                a lock has expired before it was released
    ├── LeaseLost               a lease has ended before its block
    ├── StreamGap               the entries after an ID are no longer in the stream
    ├── StreamFailed            the writer of a stream has failed before its end
    ├── StreamNotFound          a stream that must exist does not
    ├── Unavailable             not applied; the client has retried the call until its timeout
    │   ├── NotLeader           another node is the leader
    │   ├── NoLeader
    │   ├── ShuttingDown
    │   ├── Overloaded
    │   ├── TooStale            a stale read: the node is too far behind the leader
    │   └── NoNodeReachable
    ├── QuotaExceeded           the store or a disk is full; reads and deletes still work
    ├── ClientForgotten         the cluster does not know the client; not applied this time
    ├── ResultForgotten         an earlier attempt has run, but its result is lost
    ├── CertificateInvalid      a certificate or key file cannot be used
    ├── Unauthenticated         there is no valid token or certificate; not applied
    ├── PermissionDenied        the user does not have the permission; not applied
    ├── AccessChangeRefused     this change of the users and roles is not possible
    ├── FeatureUnavailable      the feature level of the cluster is too low; not applied
    ├── MembershipChangeRefused this change of the members is not possible, or not now
    ├── RemovedFromCluster      this node is no longer a member
    ├── DataDirectoryLost       this node was a member with another data directory
    ├── OutcomeUnknown          a write may or may not have been applied
    ├── DeadlineExceeded        the timeout has passed; `maybe_applied` is true for some writes
    ├── Closed                  the store was closed
    └── StorageError            the data directory or the disk failed
        ├── DataDirectoryInUse
        ├── DataDirectoryMismatch
        └── StateCorrupt        the data of this node differs from that of the majority

Two attributes tell the caller what to do. `retryable`: the request was not applied, and the same
request can succeed later. `maybe_applied`: a write may have been applied, or may still be applied.
They are never both true.

Rule for maintainers: an exception that is sent over the network has a `reason` and a `code`, the
number of the gRPC status code. `kvorum._base.protocol.status` uses only these.
"""

import sys
from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Any, ClassVar


class Code(IntEnum):
    """The gRPC status codes that kvorum uses, with their numbers (google.rpc.Code)."""

    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class KvorumError(Exception):
    """The base class of all exceptions of kvorum."""

    reason: ClassVar[str] = "INTERNAL"
    code: ClassVar[Code] = Code.INTERNAL
    retryable: ClassVar[bool] = False
    _maybe_applied = False

    def __init__(self, message: str, **metadata: str | int) -> None:
        super().__init__(message)
        self.message = message
        self.metadata: Mapping[str, str] = {name: str(value) for name, value in metadata.items()}
        """The metadata of google.rpc.ErrorInfo, such as names, limits and addresses."""
        self.retry_delay_seconds: float | None = None
        """How long the node asks the client to wait before a retry; None if it does not say."""

    @property
    def maybe_applied(self) -> bool:
        """True if a write may have been applied, or may still be applied."""
        return self._maybe_applied

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle without calling `__init__`, because pickle does not store its keyword arguments.

        A process pool hangs or breaks if it cannot unpickle the exception of a task.
        """
        return _empty_error, (type(self), self.args), self.__dict__


def _empty_error(kind: type[KvorumError], args: tuple[Any, ...]) -> KvorumError:
    error = kind.__new__(kind)
    error.args = args
    return error


class InvalidArgument(KvorumError, ValueError):
    """An argument of the call is wrong."""

    reason = "INVALID_ARGUMENT"
    code = Code.INVALID_ARGUMENT


class LimitExceeded(InvalidArgument):
    """A size or a count exceeds its limit.

    Metadata: `limit` (its name in `kvorum.limits`), `maximum` and `actual`.
    """

    reason = "LIMIT_EXCEEDED"


class InvalidCursor(InvalidArgument):
    """The cursor was altered, or belongs to another list."""

    reason = "INVALID_PAGE_TOKEN"


class InvalidToken(InvalidArgument):
    """The token of a session or a user is malformed. The message does not contain the token."""

    reason = "INVALID_TOKEN"


class InvalidTarget(InvalidArgument):
    """The target of `open` is not valid."""

    reason = "INVALID_TARGET"


class NamespaceNotFound(InvalidArgument):
    """The namespace was never created, or was dropped. Metadata: `namespace`."""

    reason = "NAMESPACE_NOT_FOUND"
    code = Code.NOT_FOUND

    def __init__(self, message: str, *, maybe_applied: bool = False, **metadata: str | int) -> None:
        super().__init__(message, **metadata)
        self._maybe_applied = maybe_applied


class NamespaceExists(InvalidArgument):
    """There is a namespace with this name already. Metadata: `namespace`, and usually `id`."""

    reason = "NAMESPACE_EXISTS"
    code = Code.ALREADY_EXISTS


class CrossPartition(InvalidArgument):
    """The keys of the call can be in several partitions, but its guarantee needs a single one."""

    reason = "CROSS_PARTITION"


class Compacted(InvalidArgument):
    """The revision cannot be read any more, because history compaction has deleted it.

    Metadata: `revision`, and `oldest_revision`, the oldest revision that can still be read.
    """

    reason = "COMPACTED"
    code = Code.OUT_OF_RANGE

    @property
    def oldest_revision(self) -> int:
        return int(self.metadata.get("oldest_revision", 0))


class FutureRevision(InvalidArgument):
    """The store has not reached the requested revision.

    Metadata: `revision`, and `newest_revision`, the present revision of the store.
    """

    reason = "FUTURE_REVISION"
    code = Code.OUT_OF_RANGE


class OperationFailed(KvorumError):
    """An operation has failed, so its transaction has written nothing.

    Metadata: `operation`, the position of the failed operation in its transaction, from 0. If
    there is also `failed_check`, the position counts from `otherwise`.
    """

    reason = "OPERATION_FAILED"
    code = Code.FAILED_PRECONDITION

    @property
    def key(self) -> str | None:
        """The key of the failed operation. None if the error is not about one key."""
        return self.metadata.get("key")


class NotAnInteger(OperationFailed):
    """`add` has found a value that is not an integer."""

    reason = "NOT_AN_INTEGER"


class IntegerOverflow(OperationFailed, OverflowError):
    """The sum of `add` needs more than 64 bits."""

    reason = "INTEGER_OVERFLOW"
    code = Code.OUT_OF_RANGE


class OutOfBounds(OperationFailed):
    """The sum of an `add` would be outside its bounds.

    Additional metadata: `value`, the integer, which has not changed, and `has_ttl` if
    `Sum.has_ttl` would be true.
    """

    reason = "OUT_OF_BOUNDS"
    code = Code.OUT_OF_RANGE

    @property
    def value(self) -> int:
        """The integer, which has not changed."""
        return int(self.metadata["value"])


class UniqueViolation(OperationFailed):
    """Another record has the same value in a unique index.

    Additional metadata: `index`, `value`, and `owner`, the key of the record with the value.

    Bytes that are not UTF-8 are written as `\\xff`, like with Python's `backslashreplace`.
    """

    reason = "UNIQUE_VIOLATION"
    code = Code.ALREADY_EXISTS

    @property
    def index(self) -> str:
        return self.metadata["index"]

    @property
    def value(self) -> str:
        return self.metadata["value"]

    @property
    def owner(self) -> str:
        return self.metadata["owner"]


class KeyNotFound(OperationFailed):
    """A put should keep the value or the lease of a key, but the key is absent."""

    reason = "KEY_NOT_FOUND"
    code = Code.NOT_FOUND


class LeaseNotFound(OperationFailed):
    """The lease has expired, was revoked, or has never existed."""

    reason = "LEASE_NOT_FOUND"
    code = Code.NOT_FOUND


class LeaseExists(OperationFailed):
    """A lease with this ID exists already."""

    reason = "LEASE_EXISTS"
    code = Code.ALREADY_EXISTS


class RateLimited(OperationFailed):
    """A rate limit of the transaction has no room. Additional metadata: `retry_after_ms`."""

    reason = "RATE_LIMITED"

    @property
    def retry_after(self) -> float:
        """Seconds until the limits have room. One window if the cost is never allowed."""
        return int(self.metadata["retry_after_ms"]) / 1000


class StreamEnded(OperationFailed):
    """The writer of the stream has finished or failed, so the stream accepts no further entries.

    `StreamReader.next` raises it after the last entry of a complete stream.
    """

    reason = "STREAM_ENDED"


class RangeTooLarge(OperationFailed):
    """A transaction examines or replaces too much data: split it into smaller ones.

    The limits are `MAX_RANGE_RECORDS`, `MAX_TRANSACTION_RECORDS`, `MAX_ABSENT_KEYS` and
    `MAX_REPLACED_BYTES`.
    """

    reason = "RANGE_TOO_LARGE"


class ResultTooLarge(OperationFailed):
    """A transaction returns more than `limits.MAX_RESULT_BYTES`: use `get` and `list` instead."""

    reason = "RESULT_TOO_LARGE"


class Conflict(KvorumError):
    """A check failed. `check` is its position in the transaction, from 0, and `key` is its key.

    If the check was for a range, `key` is the start of the range, and `range` contains its start
    and end. An empty end means that the range includes the last key.
    """

    def __init__(
        self, message: str, *, check: int, key: str, range: tuple[str, str] | None = None
    ) -> None:
        super().__init__(message, check=check, key=key)
        self.check = check
        self.key = key
        self.range = range


class BatchIncomplete(KvorumError):
    """Some items of a batch have failed, and the others are written.

    `__cause__` is the error of the first failed item. Metadata: `failed`, their number.
    """

    result: Any = None
    """The `BatchResult`, with the failed items and their errors."""

    _maybe_applied = True


class BatchInterrupted(KvorumError):
    """A bulk operation has ended early. `__cause__` is the reason.

    The first `done` items are complete. Some of the items after them may be written too.
    """

    result: Any = None
    """The `BatchResult` so far. Its `done` also counts failed items and those after them."""

    def __init__(self, message: str, *, done: int) -> None:
        super().__init__(message, done=done)
        self.done = done

    _maybe_applied = True


class IndexIncomplete(KvorumError):
    """A search by this index could miss records, or a write could repeat a unique value.

    Nothing was written. Metadata: `collection` and `index`.
    """

    reason = "INDEX_INCOMPLETE"
    code = Code.FAILED_PRECONDITION


class IndexRequired(KvorumError):
    """Other programs rely on an index whose entries this one cannot compute. Nothing was written.

    Metadata: `collection` and `index`.
    """

    reason = "INDEX_REQUIRED"
    code = Code.FAILED_PRECONDITION


class UnknownFlag(KvorumError, LookupError):
    """There is no feature flag with this name. Metadata: `flag`."""

    reason = "UNKNOWN_FLAG"
    code = Code.NOT_FOUND


class LockTimeout(KvorumError, TimeoutError):
    """Other callers held the lock, or all permits of the semaphore, until the timeout."""

    reason = "LOCK_TIMEOUT"
    code = Code.DEADLINE_EXCEEDED


class LockLost(KvorumError):
    """A lock or a permit of a semaphore has expired while its holder was still using it.

    The holder could not renew it in time, because the store was unreachable or the process was
    suspended. Another caller may have the lock now.
    """

    reason = "LOCK_LOST"
    code = Code.ABORTED


class LeaseLost(KvorumError):
    """The lease of `KV.lease` was revoked, or was not renewed in time. Its keys are deleted."""

    reason = "LEASE_LOST"
    code = Code.ABORTED


class StreamGap(KvorumError):
    """A stream cannot continue after an ID: entries were trimmed, or the ID is not of this stream.

    Discard what you have read, and read the stream again without `after`.
    """

    reason = "STREAM_GAP"
    code = Code.OUT_OF_RANGE


class StreamFailed(KvorumError):
    """The writer of a stream has failed or died, so the entries of the stream are incomplete."""

    reason = "STREAM_FAILED"
    code = Code.ABORTED


class StreamNotFound(KvorumError):
    """A reader with `must_exist` has found no stream, or its stream has expired or was deleted."""

    reason = "STREAM_NOT_FOUND"
    code = Code.NOT_FOUND


class DecodeError(KvorumError, ValueError):
    """The value of `key` does not have the requested `type`. The message does not show it."""

    def __init__(self, message: str, *, key: str, type: str) -> None:
        super().__init__(message, key=key, type=type)
        self.key = key


class Unavailable(KvorumError):
    """The request was not applied. The client retries it automatically until the timeout."""

    reason = "UNAVAILABLE"
    code = Code.UNAVAILABLE
    retryable = True


class NotLeader(Unavailable):
    """The call needs the leader, but has reached another node.

    Metadata: `leader` and `address` of the leader, if they are known.
    """

    reason = "NOT_LEADER"


class NoLeader(Unavailable):
    """The node knows no leader, for example during an election."""

    reason = "NO_LEADER"


class ShuttingDown(Unavailable):
    """The node is stopping, and accepts no further calls."""

    reason = "SHUTTING_DOWN"


class Overloaded(Unavailable):
    """The node has no capacity for the call at the moment."""

    reason = "OVERLOADED"
    code = Code.RESOURCE_EXHAUSTED


class TooStale(Unavailable):
    """The node is further behind the leader than `max_staleness` allows."""

    reason = "TOO_STALE"


class NoNodeReachable(Unavailable):
    """No node of the cluster answered. `nodes` were tried. `__cause__` is the last failure."""

    reason = "NO_NODE_REACHABLE"

    def __init__(self, message: str, *, nodes: Sequence[str]) -> None:
        super().__init__(message, nodes=",".join(nodes))
        self.nodes = tuple(nodes)


class QuotaExceeded(KvorumError):
    """The store has reached its quota, or a disk has too little free space. Nothing was written.

    Reads, deletes, compaction and `Atomic.use_headroom` still work. Writes work again when there is
    enough space. `KV.usage` shows which keys use the space.
    Metadata: `node`, the node with the problem, and `limit`, the setting of this node.
    """

    reason = "QUOTA_EXCEEDED"
    code = Code.RESOURCE_EXHAUSTED


class ClientForgotten(KvorumError):
    """The cluster does not know the client ID of a write, and has not applied it this time.

    The ID was never registered, or it was removed because there were too many clients. An earlier
    attempt may have been applied. The client library handles this error: it registers a new ID,
    retries the writes that were sent for the first time, and raises `OutcomeUnknown` for the
    others.
    """

    reason = "CLIENT_FORGOTTEN"
    code = Code.FAILED_PRECONDITION


class ResultForgotten(KvorumError):
    """An earlier attempt of the write has run, but the store has not kept its result.

    The write was applied, unless one of its checks or operations has failed.

    The store keeps results up to `limits.MAX_REMEMBERED_RESULT_BYTES`, and up to
    `limits.MAX_CLIENT_RESULT_BYTES` for each client.
    """

    reason = "RESULT_FORGOTTEN"
    code = Code.FAILED_PRECONDITION
    _maybe_applied = True


class CertificateInvalid(KvorumError, ValueError):
    """A certificate or key file cannot be used. The message names the file."""

    reason = "CERTIFICATE_INVALID"
    code = Code.FAILED_PRECONDITION


class Unauthenticated(KvorumError):
    """The cluster requires a valid token or client certificate. The request was not applied."""

    reason = "UNAUTHENTICATED"
    code = Code.UNAUTHENTICATED


class PermissionDenied(KvorumError):
    """No role of the user allows the call. The request was not applied."""

    reason = "PERMISSION_DENIED"
    code = Code.PERMISSION_DENIED


class AccessChangeRefused(KvorumError):
    """The change does not fit the present users and roles, or no administrator would be left."""

    reason = "ACCESS_CHANGE_REFUSED"
    code = Code.FAILED_PRECONDITION


class FeatureUnavailable(KvorumError):
    """The feature level of the cluster does not allow the call, or a node is too old.

    The message names the members that need an update. Metadata: `level`, the required level.
    """

    reason = "FEATURE_UNAVAILABLE"
    code = Code.FAILED_PRECONDITION


class MembershipChangeRefused(KvorumError):
    """The members have not changed. The message says why the change is not possible, or not now.

    Metadata: `endangers_quorum`, "true" or "false"; `replicas_left`.
    """

    reason = "MEMBERSHIP_CHANGE_REFUSED"
    code = Code.FAILED_PRECONDITION

    @property
    def endangers_quorum(self) -> bool:
        """True if `force` would allow the change. The cluster could then lose its majority."""
        return self.metadata.get("endangers_quorum") == "true"

    @property
    def replicas_left(self) -> int:
        """How many replicas must still move before the removal can succeed; 0 for other reasons."""
        return int(self.metadata.get("replicas_left", 0))


class RemovedFromCluster(KvorumError):
    """The node is no longer a member of its cluster, and stops."""

    reason = "REMOVED_FROM_CLUSTER"
    code = Code.FAILED_PRECONDITION


class DataDirectoryLost(KvorumError):
    """The node was a member of the cluster, but has lost its data directory, and stops.

    The other members rely on the votes and log entries that it had stored. Metadata: `node`, its
    name.
    """

    reason = "DATA_DIRECTORY_LOST"
    code = Code.FAILED_PRECONDITION


class OutcomeUnknown(KvorumError):
    """A write may or may not have been applied, or may still be applied.

    This is rare with a store, which retries a write until it gets an answer or until the timeout.
    It happens if the cluster has forgotten the client, because there are too many clients, or if an
    embedded store has failed. It also happens if the connection or the leader is lost during a
    change of the members, or during a single request without an `Origin`.
    """

    reason = "OUTCOME_UNKNOWN"
    code = Code.ABORTED
    _maybe_applied = True


class DeadlineExceeded(KvorumError, TimeoutError):
    """The timeout has passed. `maybe_applied` says whether a write may have been applied."""

    reason = "TIMEOUT"
    code = Code.DEADLINE_EXCEEDED

    def __init__(self, message: str, *, maybe_applied: bool = False, **metadata: str | int) -> None:
        super().__init__(message, **metadata)
        self._maybe_applied = maybe_applied


class Closed(KvorumError):
    """The store was closed before or during the call, or a fork has made it unusable."""

    def __init__(self, message: str, *, maybe_applied: bool = False) -> None:
        super().__init__(message)
        self._maybe_applied = maybe_applied


class StorageError(KvorumError):
    """The disk or the data directory failed. A node stops in this case."""

    reason = "STORAGE"


class DataDirectoryInUse(StorageError):
    """Another process uses the data directory, and one of the two needs it for itself."""

    reason = "DATA_DIRECTORY_IN_USE"


class DataDirectoryMismatch(StorageError):
    """The data directory belongs to another node or cluster, or has a newer format."""

    reason = "DATA_DIRECTORY_MISMATCH"


class StateCorrupt(StorageError):
    """The data of the node differs from that of the majority at the same log index.

    The node has to be replaced.
    """

    reason = "STATE_CORRUPT"


def how_to_install(extra: str) -> str:
    """The advice in an error about a missing extra. kvorum is not on PyPI, so it names a source."""
    has_no_gil = "t" in getattr(sys, "abiflags", "")
    if extra == "node" and (has_no_gil or sys.version_info >= (3, 15)):
        python = "free threading" if has_no_gil else f"Python 3.{sys.version_info[1]}"
        return (
            f"the extra `node` needs rocksdict, which has no wheel for {python}. Use Python 3.14: "
            "run python3.14 -m venv .venv-node && .venv-node/bin/pip install '.[node]' "
            "in a checkout of kvorum, and use the programs in .venv-node/bin. This Python can "
            "still connect to a cluster"
        )
    return (
        f"run pip install '.[{extra}]' in a checkout of kvorum, or "
        f"pip install 'kvorum[{extra}] @ git+URL' with the URL of its repository"
    )
