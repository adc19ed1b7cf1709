"""Validates single calls, and translates them: a write into a command, a read into its request."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kvorum import limits
from kvorum._base.protocol.operations import READING, is_read_only
from kvorum.errors import InvalidArgument
from kvorum_node import validation
from kvorum_node.access.audit import Action
from kvorum_node.access.permissions import Permissions
from kvorum_node.budget import Reservation
from kvorum_node.requests import limiter_keys
from kvorumpb.v1.command_pb2 import AppendOperation, Command, CommandBatch, Operation, Transaction
from kvorumpb.v1.kv_pb2 import (
    LEASE,
    LINEARIZABLE,
    Call,
    Consistency,
    DeleteRequest,
    GetRequest,
    ListRequest,
    PutRequest,
    TxnRequest,
)

_NOT_OF_OPERATIONS: Final = frozenset({"namespace", "origin"})


@dataclass(slots=True)
class PendingWrite:
    """The part of a write that its reply needs. The call itself would keep the value in memory."""

    call: int
    """The ID of the call."""
    request: str | None
    """The name of the field that contains the request."""
    reading: bool
    """Whether it may return records."""
    changes: int
    """See `changes_of`."""
    source: str = ""
    """The client of a forwarded write, for the log of slow calls."""
    action: Action | None = None
    """For the audit log, if the state machine can deny the write."""
    weight: int = 0
    """See `bulk.weight_of`."""
    reservations: Sequence[limiter_keys.Reservation] = ()
    """The reserved keys of rate limits (limiter_keys.py). Freeing this object releases them."""
    is_renewal: bool = False
    memory: Reservation | None = None
    """For the records that it may return."""


@dataclass(slots=True)
class PendingRead:
    """A read and its request. Finding the request in the call again takes time."""

    call: Call
    request: GetRequest | ListRequest | TxnRequest
    consistency: Consistency.ValueType = LINEARIZABLE
    max_staleness_ms: int = 0
    waits_for_time: int = 0
    """How often it has needed a newer log time."""
    is_long: bool = False
    """Whether an earlier attempt has needed more than one slice."""
    is_prefetched: bool = False


def only_reads(call: Call, request: str | None) -> bool:
    """Whether the call needs no log entry, because it only reads, whatever its checks decide.

    `request` is the name of the field that contains its request.
    """
    match request:
        case "get" | "list":
            return True
        case "txn":
            return is_read_only(call.txn.transaction)
        case _:
            return False


def add_command(call: Call, request: str | None, commands: CommandBatch) -> None:
    """Add the command of a write. If it raises InvalidArgument, nothing was added."""
    match request:
        case "txn":
            validate_transaction(call.txn)
            command = _command_of(call.txn, commands)
            command.transaction.CopyFrom(call.txn.transaction)
        case "put":
            asked = call.put
            validation.validate_namespace(asked.namespace)
            validation.validate_put(asked)
            put = _command_of(asked, commands).transaction.operations.add().put
            # The fields are copied by their names, so that a new one cannot be dropped.
            for field, value in asked.ListFields():
                if (name := field.name) == "index_entries":
                    put.index_entries.extend(value)
                elif name not in _NOT_OF_OPERATIONS:
                    setattr(put, name, value)
        case "delete":
            validation.validate_namespace(call.delete.namespace)
            validation.validate_key(call.delete.key)
            command = _command_of(call.delete, commands)
            command.transaction.operations.add().delete.key = call.delete.key
        case "register_client":
            validation.validate_namespace(call.register_client.namespace)
            validation.validate_client(call.register_client.client_id)
            command = commands.commands.add(client_id=call.register_client.client_id)
            command.register_client.SetInParent()
        case _:
            raise InvalidArgument("the call has no request that this version knows")


def _command_of(
    request: PutRequest | DeleteRequest | TxnRequest, commands: CommandBatch
) -> Command:
    """Add a command with the origin of the write.

    If it raises InvalidArgument, nothing was added.
    """
    if not request.HasField("origin"):
        return commands.commands.add()
    origin = request.origin
    validation.validate_origin(origin)
    command = commands.commands.add()
    command.client_id = origin.client_id
    command.sequence = origin.sequence
    command.acknowledged = origin.acknowledged
    return command


def appends_without_ttl(operations: list[Operation]) -> bool:
    """Whether Command.appends_set_expiry has an effect on the operations."""
    return any(one.HasField("append") and not one.append.ttl_ms for one in operations)


def appends_as_writer(operations: list[Operation]) -> bool:
    """Whether Command.marks_writers has an effect on the operations."""
    return any(one.append.status == AppendOperation.WRITING for one in operations)


def restrict_leases(command: Command, allowed: Permissions) -> bool:
    """Make the command fail if it uses a key lease with keys that the user may not write.

    Returns False if the command cannot fail for this reason.
    """
    if allowed.may_write_range(b"", None) or not any(
        operation.put.lease or operation.renew_lease.id or operation.revoke_lease.id
        for operation in (*command.transaction.operations, *command.transaction.otherwise)
    ):
        return False
    command.writable.SetInParent()
    command.writable.prefixes.extend(allowed.writable_prefixes)
    return True


def changes_of(operations: Sequence[Operation]) -> int:
    """About how many records, index entries and rate limits the operations can change."""
    count = 0
    for operation in operations:
        match operation.WhichOneof("operation"):
            case "put":
                count += 1 + len(operation.put.index_entries)
            case "delete_range":
                count += operation.delete_range.limit or limits.MAX_RANGE_RECORDS
            case "append":
                append = operation.append
                count += 1 + len(append.values) * (2 if append.max_length else 1)
            case "revoke_lease":
                count += limits.MAX_LEASE_KEYS
            case "rate_limit":
                count += len(operation.rate_limit.limits)
            case _:
                count += 1
    return count


def searches_history(transaction: Transaction, *, may_list: bool) -> bool:
    """Whether Command.short_searches has an effect on the transaction."""
    if may_list and any(
        one.list.revision for one in (*transaction.operations, *transaction.otherwise)
    ):
        return True
    checks = transaction.checks[:]
    return bool(checks) and any(check.HasField("unchanged_since") for check in checks)


def returns_records(operations: Sequence[Operation]) -> bool:
    """Whether they may return records in addition to the replaced ones, whose size is limited."""
    for operation in operations:
        name = operation.WhichOneof("operation")
        if name in READING or (name == "delete_range" and operation.delete_range.return_previous):
            return True
    return False


def reads_of(transaction: Transaction) -> Transaction:
    """A transaction that only reads the records that both branches may return."""
    reads = Transaction()
    for operation in (*transaction.operations, *transaction.otherwise):
        if operation.WhichOneof("operation") in READING:
            reads.operations.append(operation)
        elif (deletion := operation.delete_range).return_previous:
            reads.operations.add(list={"range": deletion.range, "limit": deletion.limit})
    return reads


def validated_read(call: Call, request: str | None) -> PendingRead:
    """Raises InvalidArgument if the read is not valid."""
    asked: GetRequest | ListRequest
    match request:
        case "get":
            asked = call.get
            validation.validate_namespace(asked.namespace)
            validation.validate_get(asked)
        case "list":
            asked = call.list
            validation.validate_namespace(asked.namespace)
            validation.validate_list(asked)
        case _:
            validate_transaction(call.txn)
            return PendingRead(call, call.txn, call.txn.consistency or LINEARIZABLE)
    return PendingRead(call, asked, asked.consistency, asked.max_staleness_ms)


def validate_transaction(request: TxnRequest) -> None:
    validation.validate_namespace(request.namespace)
    validation.validate_transaction(request.transaction)
    if request.consistency and request.consistency not in (LINEARIZABLE, LEASE):
        raise InvalidArgument("the consistency of a transaction must be LINEARIZABLE or LEASE")
