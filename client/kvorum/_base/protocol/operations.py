"""Kinds of operations, by the names of their fields in `Operation`. For clients and nodes."""

from dataclasses import dataclass
from typing import Final, Literal

from kvorumpb.v1.command_pb2 import Check, KeyRange, Operation, RateLimit, Transaction
from kvorumpb.v1.kv_pb2 import Call


@dataclass(frozen=True, slots=True)
class Kind:
    access: Literal["read", "write"]
    scope: Literal["key", "range", "prefix", "limits", "any key", "all keys"]
    """For which keys a user needs the access. The first four name a field of the operation."""
    takes_space: bool = False
    """Whether it is refused while a disk or a quota is full."""


KINDS: Final = {
    "get": Kind("read", "key"),
    "put": Kind("write", "key", takes_space=True),
    "delete": Kind("write", "key"),
    "add": Kind("write", "key", takes_space=True),
    "list": Kind("read", "range"),
    "delete_range": Kind("write", "range"),
    "touch": Kind("write", "key", takes_space=True),
    "rate_limit": Kind("write", "limits", takes_space=True),
    "grant_lease": Kind("write", "any key", takes_space=True),
    "renew_lease": Kind("write", "any key"),
    "revoke_lease": Kind("write", "any key"),
    "get_lease": Kind("read", "any key"),
    "list_leases": Kind("read", "all keys"),
    "compact": Kind("write", "all keys"),
    "first_revision": Kind("write", "any key"),
    "append": Kind("write", "prefix", takes_space=True),
}

READING: Final = frozenset(name for name, kind in KINDS.items() if kind.access == "read")
ON_LEASES: Final = frozenset(
    {"grant_lease", "renew_lease", "revoke_lease", "get_lease", "list_leases"}
)
ON_REVISIONS: Final = frozenset({"compact", "first_revision"})

_MAX_FORWARDED_OPERATIONS: Final = 8

NO_KEYS: Final = KeyRange(start=b"\0", end=b"\0")
"""A list of this range reads only the revision."""


def is_read_only(transaction: Transaction) -> bool:
    """Whether the transaction needs no log entry, whatever its checks decide."""
    for operation in transaction.operations[:]:
        if operation.WhichOneof("operation") not in READING:
            return False
    return all(one.WhichOneof("operation") in READING for one in transaction.otherwise[:])


def is_renewal(call: Call) -> bool:
    """Whether the call only renews a key lease, or the record of a lock or a job that it checks."""
    if not call.HasField("txn") or len((transaction := call.txn.transaction).operations) != 1:
        return False
    name = transaction.operations[0].WhichOneof("operation")
    if name == "touch":  # Web sessions check for "<", so that a spike of polls gets no priority.
        return any(check.comparison == Check.EQUAL for check in transaction.checks)
    return name == "renew_lease"


def is_forwardable_write(call: Call) -> bool:
    """Whether a follower forwards this call of a session: a write whose result is small.

    The cluster stores only small results for retries. If a follower fails, the client can
    therefore repeat such a write on the leader without losing anything.
    """
    name = call.WhichOneof("request")
    if name not in ("put", "delete", "txn", "register_client"):
        return False
    if (request := getattr(call, name)).namespace:
        return False
    if name != "txn":
        return True
    transaction = request.transaction
    operations = transaction.operations[:] + transaction.otherwise[:]
    return 0 < len(operations) <= _MAX_FORWARDED_OPERATIONS and all(
        map(_returns_little, operations)
    )


def _returns_little(operation: Operation) -> bool:
    name = operation.WhichOneof("operation")
    if name in ("put", "delete"):
        return not getattr(operation, name).return_previous
    return name in ("add", "touch", "rate_limit", "append")


def is_limiter_key(key: bytes) -> bool:
    """Whether the key of a rate limit is `rate_limit:NAME:IDENTIFIER`, as for a `RateLimiter`."""
    return key.startswith(b"rate_limit:") and key.count(b":") == 2


def qualified_key(limit: RateLimit) -> bytes:
    """Identifies the state of a limit. A `RateLimiter` has one for each algorithm and window."""
    key = limit.key
    return b"%b:%d:%d" % (key, limit.algorithm, limit.window_ms) if is_limiter_key(key) else key
