"""Which partition of a namespace executes a call. Clients and nodes use the same rules.

    a key               the partition of its hash tag, or of the whole key
    a range of keys     that of its only key, or of a hash tag with which all its keys begin
    a rate limit        like a key, but `rate_limit:NAME:SUBJECT` without a tag goes by SUBJECT
    a unique entry      needs the hash tag of its key in the name of the index
    a stream            needs a hash tag in its prefix
    a lease             has no key: the caller, or a check, must select a partition

Rule of this file: a call is refused unless it keeps all the guarantees that it has in a namespace
without partitions. The only exception is a list of the newest records, which has no revision.
"""

from collections.abc import Iterable, Iterator
from typing import Final, assert_never

from kvorum import limits
from kvorum._base.protocol.namespaces import hash_tag, partition_of
from kvorum._base.protocol.operations import NO_KEYS, ON_LEASES
from kvorum.errors import CrossPartition
from kvorumpb.v1.command_pb2 import IndexEntry, KeyRange, Operation, Transaction
from kvorumpb.v1.kv_pb2 import Call, ListRequest
from kvorumpb.v1.watch_pb2 import BeginWatch

_RATE_LIMITER: Final = b"rate_limit:"
_USE_A_TAG: Final = "use a prefix with a hash tag, such as '{acme}:', or kv.partition(key)"


def partition_of_call(call: Call, partitions: int) -> int | None:
    """Return the partition that executes the call. Raises CrossPartition.

    None: the call has no partition of its own. It is a list for `MergedList`, or it has no keys,
    like `register_client`.
    """
    if partitions <= 1:
        return 0
    match call.WhichOneof("request"):
        case "get":
            return partition_of(call.get.key, partitions)
        case "put":
            put = call.put
            if put.index_entries:
                _check_unique(put.key, put.index_entries)
            return partition_of(put.key, partitions)
        case "delete":
            return partition_of(call.delete.key, partitions)
        case "txn":
            return _partition_of_transaction(call.txn.transaction, partitions)
        case "list":
            return _partition_of_list(call.list, partitions)
        case _:
            return None


def partition_of_watch(begin: BeginWatch, partitions: int) -> int:
    """Return the partition that has all watched keys. Raises CrossPartition."""
    if partitions <= 1:
        return 0
    key = begin.key if begin.HasField("key") else _key_of_selection(begin)
    if key is None:
        raise CrossPartition(
            "the watched keys can be in several partitions, whose changes have no common order and"
            f" no common revisions: watch one key, or {_USE_A_TAG}"
        )
    return partition_of(key, partitions)


def key_of_prefix(prefix: bytes) -> bytes | None:
    """Return a key of the partition that has all keys with the prefix; None if there is none."""
    is_one_key = len(prefix) >= limits.MAX_KEY_BYTES
    return prefix if is_one_key or hash_tag(prefix) != prefix else None


def key_of_range(selected: KeyRange) -> bytes | None:
    """Return a key of the partition that has all keys of the range; None if there is none."""
    start, end = selected.start, selected.end
    if not end:
        return None
    if end <= start + b"\0":
        return start
    if hash_tag(start) == start:
        return None
    tag_end = start.index(b"}", start.index(b"{"))
    return start if end <= start[:tag_end] + b"~" else None  # "~" follows "}"


def key_of_rate_limit(key: bytes) -> bytes:
    """Return what selects the partition of a rate limit.

    The limits of one subject are in one partition, so that one call can take from all of them.
    """
    if key.startswith(_RATE_LIMITER) and hash_tag(key) == key:
        return key[len(_RATE_LIMITER) :].partition(b":")[2] or key
    return key


def shown(key: bytes) -> str:
    """Return a key for an error message."""
    return repr(key[:80].decode(errors="replace")) + "..." * (len(key) > 80)


def _key_of_selection(request: ListRequest | BeginWatch) -> bytes | None:
    if request.HasField("range"):
        return key_of_range(request.range)
    return key_of_prefix(request.prefix)


def _no_common_revision() -> CrossPartition:
    return CrossPartition(
        "each partition has its own revisions and history: use kv.partition(key) or kv.partitions()"
    )


def _partition_of_list(request: ListRequest, partitions: int) -> int | None:
    if request.range == NO_KEYS:
        raise _no_common_revision()
    if (key := _key_of_selection(request)) is not None:
        return partition_of(key, partitions)
    if request.index.HasField("moved_since"):
        return partition_of(request.index.companion_key, partitions)
    if request.revision or request.snapshot:
        raise CrossPartition(
            "the listed keys can be in several partitions, and each partition has its own"
            f" revisions: leave out revision and snapshot, or {_USE_A_TAG}"
        )
    if request.count_collection:
        raise CrossPartition(f"a collection has all its keys in one partition: {_USE_A_TAG}")
    if request.sizes:
        raise CrossPartition("each partition lists its own sizes: name one, as in cache/3")
    if request.HasField("touched_after"):
        raise CrossPartition(
            "the touched keys can be in several partitions, and each partition has its own"
            f" positions: {_USE_A_TAG}"
        )
    return None


def _partition_of_transaction(transaction: Transaction, partitions: int) -> int:
    first, partition = None, 0
    for key in _keys_of_transaction(transaction):
        if first is None:
            first, partition = key, partition_of(key, partitions)
        elif key != first and partition_of(key, partitions) != partition:
            if all(one.HasField("rate_limit") for one in transaction.operations) and not (
                transaction.checks or transaction.otherwise
            ):
                raise CrossPartition(
                    f"the rate limits of {shown(first)} and {shown(key)} are in different"
                    " partitions, so one call cannot take from all or none of them: check them one"
                    " after the other, give the limiters the same hash tag in their names, as in"
                    " '{api}user' and '{api}address', or use kv.partition(key)"
                )
            raise in_different_partitions(first, key)
    if first is None and any(
        operation.WhichOneof("operation") in ON_LEASES for operation in transaction.operations
    ):
        raise CrossPartition(
            "a lease belongs to one partition, because its keys are deleted at one revision: use"
            " kv.partition(key) for the lease, and give its keys the same hash tag, as in"
            " '{acme}:a' and '{acme}:b'"
        )
    return partition


def in_different_partitions(first: bytes, second: bytes) -> CrossPartition:
    """Return the error for a transaction with both keys."""
    return CrossPartition(
        f"{shown(first)} and {shown(second)} are in different partitions, and a transaction is only"
        " atomic within one: give both the same hash tag, as in '{acme}:a' and '{acme}:b', or"
        " use kv.partition(key)"
    )


def _keys_of_transaction(transaction: Transaction) -> Iterator[bytes]:
    for check in transaction.checks:
        yield key_of_atomic_range(check.range) if check.HasField("range") else check.key
    for operation in transaction.operations:
        yield from _keys_of_operation(operation)
    for operation in transaction.otherwise:
        yield from _keys_of_operation(operation)


def _keys_of_operation(operation: Operation) -> Iterable[bytes]:
    match kind := operation.WhichOneof("operation"):
        case "rate_limit":
            return [key_of_rate_limit(limit.key) for limit in operation.rate_limit.limits]
        case "put":
            _check_unique(operation.put.key, operation.put.index_entries)
            return (operation.put.key,)
        case "get" | "delete" | "add" | "touch":
            return (getattr(operation, kind).key,)
        case "list" | "delete_range":
            return (key_of_atomic_range(getattr(operation, kind).range),)
        case "append":
            return (_key_of_stream(operation.append.prefix),)
        case "grant_lease" | "renew_lease" | "revoke_lease" | "get_lease" | "list_leases":
            return ()
        case "compact" | "first_revision":
            raise _no_common_revision()
        case None:
            return ()  # The partition refuses it.
        case unexpected:
            assert_never(unexpected)


def _key_of_stream(prefix: bytes) -> bytes:
    if (key := key_of_prefix(prefix)) is None:
        raise CrossPartition(
            f"the stream {shown(prefix)} needs all its keys in one partition: {_USE_A_TAG}"
        )
    return key


def key_of_atomic_range(selected: KeyRange) -> bytes:
    """Like `key_of_range`, for a range in a transaction. Raises CrossPartition."""
    if (key := key_of_range(selected)) is None:
        raise CrossPartition(
            f"the range from {shown(selected.start)} can have keys in several partitions, so it"
            " cannot be read, checked or deleted atomically: scan it and handle each key, or"
            f" {_USE_A_TAG}"
        )
    return key


def _check_unique(key: bytes, entries: Iterable[IndexEntry]) -> None:
    for entry in entries:
        if entry.unique:
            name = entry.index.encode()
            if hash_tag(name) == name or hash_tag(name) != hash_tag(key):
                raise CrossPartition(
                    f"the index {shown(name)} cannot be unique, because the partition of"
                    f" {shown(key)} does not know the values in the others: give the index and its"
                    " keys the same hash tag, as in '{acme}:email', or use kv.partition(key)"
                )
