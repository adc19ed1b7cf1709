"""Checks whether a user has the permissions for a call or a watch.

Rules:

- A call needs permission for everything that its result can depend on. This includes checks, and
  both branches of a transaction.
- Requests that this version does not know are denied.
- An index needs the same permissions as a key with its name.
- To renew or revoke a key lease, or to attach a key, a user must be allowed to write all its keys.
  The state machine checks this, because only it knows the keys at that moment. A user who reads a
  key lease gets only the keys that it may read (requests/write_replies.py).
"""

from typing import NoReturn, assert_never

from kvorum._base.protocol.operations import KINDS, NO_KEYS
from kvorum.errors import PermissionDenied
from kvorum_node.access.permissions import Permissions
from kvorum_node.storage.layout import prefix_end
from kvorum_node.validation import shown
from kvorumpb.v1.command_pb2 import Check, Operation, PutOperation, Transaction
from kvorumpb.v1.kv_pb2 import Call, ListRequest, PutRequest
from kvorumpb.v1.watch_pb2 import BeginWatch


def require_call(allowed: Permissions, call: Call) -> None:
    """Raises PermissionDenied if the permissions do not allow the call."""
    try:
        _require_call(allowed, call)
    except PermissionDenied as denial:
        raise _with_namespace(denial, allowed) from None


def require_watch(allowed: Permissions, watch: BeginWatch) -> None:
    """Raises PermissionDenied if the permissions do not allow the watch."""
    try:
        _require_watch(allowed, watch)
    except PermissionDenied as denial:
        raise _with_namespace(denial, allowed) from None


def _with_namespace(denial: PermissionDenied, allowed: Permissions) -> PermissionDenied:
    if not allowed.namespace:
        return denial
    return PermissionDenied(f"in the namespace {allowed.namespace!r}, {denial.message}")


def _require_call(allowed: Permissions, call: Call) -> None:
    match call.WhichOneof("request"):
        case "get":
            _require_read(allowed, call.get.key)
        case "list":
            _require_list(allowed, call.list)
        case "put":
            _require_put(allowed, call.put)
        case "delete":
            _require_write(allowed, call.delete.key)
        case "txn":
            _require_transaction(allowed, call.txn.transaction)
        case "register_client":  # only writes need one
            if not allowed.may_write_something:
                _deny("write: grant --write with a prefix of the keys")
        case _:
            _deny("make this call")


def _require_watch(allowed: Permissions, watch: BeginWatch) -> None:
    match watch.WhichOneof("selection"):
        case "key":
            _require_read(allowed, watch.key)
        case "prefix":
            _require_read_range(allowed, watch.prefix, prefix_end(watch.prefix))
        case "range":
            _require_read_range(allowed, watch.range.start, watch.range.end or None)
        case _:
            _require_read_range(allowed, b"", None)


def _require_list(allowed: Permissions, request: ListRequest) -> None:
    match request.WhichOneof("selection"):
        case "prefix":
            _require_read_range(allowed, request.prefix, prefix_end(request.prefix))
        case "range" if request.range == NO_KEYS:
            if not allowed.may_read_something:
                _deny("read the revision: grant --read with a prefix of the keys")
        case "range":
            _require_read_range(allowed, request.range.start, request.range.end or None)
        case "index":
            # The state machine leaves out records that the user may not read.
            _require_read(allowed, request.index.index.encode())
            if companion := request.index.companion_key:
                _require_read(allowed, companion)
        case _:
            _require_read_range(allowed, b"", None)


def _require_transaction(allowed: Permissions, transaction: Transaction) -> None:
    for check in transaction.checks:
        _require_check(allowed, check)
    for branch in (transaction.operations, transaction.otherwise):
        for operation in branch:
            _require_operation(allowed, operation)


def _require_check(allowed: Permissions, check: Check) -> None:
    if check.HasField("range"):
        _require_read_range(allowed, check.range.start, check.range.end or None)
    if check.key or not check.HasField("range"):
        _require_read(allowed, check.key)


def _require_operation(allowed: Permissions, operation: Operation) -> None:
    if (name := operation.WhichOneof("operation")) is None:
        _deny("run this operation")
    kind, asked = KINDS[name], getattr(operation, name)
    reads = kind.access == "read"
    require_key = _require_read if reads else _require_write
    match kind.scope:
        case "key" if name == "put":
            _require_put(allowed, asked)
        case "key":
            require_key(allowed, asked.key)
        case "limits":
            for limit in asked.limits:
                require_key(allowed, limit.key)
        case "range":
            require_range = _require_read_range if reads else _require_write_range
            require_range(allowed, asked.range.start, asked.range.end or None)
        case "prefix":
            _require_write_range(allowed, asked.prefix, prefix_end(asked.prefix))
        case "any key":
            if not (allowed.may_read_something if reads else allowed.may_write_something):
                _deny(f"run {name}: grant --{kind.access} with a prefix of the keys")
        case "all keys":
            may_access = allowed.may_read_range if reads else allowed.may_write_range
            if not may_access(b"", None):
                _deny(f"run {name}{_remedy(f'--{kind.access}', b'')}")
        case unexpected:
            assert_never(unexpected)


def _require_put(allowed: Permissions, put: PutRequest | PutOperation) -> None:
    _require_write(allowed, put.key)
    for entry in put.index_entries:
        _require_write(allowed, entry.index.encode())


def _require_read(allowed: Permissions, key: bytes) -> None:
    if not allowed.may_read(key):
        _deny(f"read {shown(key)}{_remedy('--read', _parent(key))}")


def _require_write(allowed: Permissions, key: bytes) -> None:
    if not allowed.may_write(key):
        _deny(f"write {shown(key)}{_remedy('--write', _parent(key))}")


def _require_read_range(allowed: Permissions, start: bytes, end: bytes | None) -> None:
    if not allowed.may_read_range(start, end):
        _deny(f"read the range {_range(start, end)}{_remedy('--read', _covering(start, end))}")


def _require_write_range(allowed: Permissions, start: bytes, end: bytes | None) -> None:
    if not allowed.may_write_range(start, end):
        _deny(f"write the range {_range(start, end)}{_remedy('--write', _covering(start, end))}")


def _range(start: bytes, end: bytes | None) -> str:
    first = shown(start) if start else "the first key"
    return f"from {first} {f'to {shown(end)}' if end else 'to the last key'}"


def _parent(key: bytes) -> bytes:
    """The key up to its last colon, or all of it if it has none."""
    return key[: key.rfind(b":") + 1] or key


def _covering(start: bytes, end: bytes | None) -> bytes:
    """A prefix that covers the range: `start`, its beginning up to a colon, or no bytes."""
    if end == prefix_end(start):
        return start
    for prefix in (_parent(start), start[: start.find(b":") + 1]):
        if Permissions(read=[prefix]).may_read_range(start, end):
            return prefix
    return b""


def _remedy(option: str, prefix: bytes) -> str:
    """Only the client knows whether a pattern made the call, so the advice covers both cases.

    The prefix of one key is too narrow for a pattern: that of a session contains its random ID.
    """
    grant = f": grant {option} {shown(prefix)}"
    if not prefix:  # No pattern grants all keys.
        return grant
    only_reading = ", or --read-pattern to allow only reading" if option == "--read" else ""
    return (
        ". For a pattern, grant --pattern KIND:NAME, such as --pattern sessions or"
        f" --pattern cache:pages{only_reading}. For your own keys{grant}"
    )


def _deny(what: str) -> NoReturn:
    raise PermissionDenied(f"no role of the user allows to {what}")
