"""Builds the operations of a transaction, and reads their results.

The methods of the store, `Atomic` and `Transaction` all use the same functions. These check the
arguments before anything is sent.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Any, Final, Literal, cast

from kvorum import limits
from kvorum._base.protocol.operations import qualified_key
from kvorum._base.protocol.record_keys import collection_of
from kvorum._calls.arguments import (
    check_amount,
    check_bool,
    check_integer,
    check_lease,
    check_limit,
    check_past_revision,
)
from kvorum._calls.ranges import encode_listed, encode_range, note_empty
from kvorum.codecs import (
    Codec,
    Key,
    decode_entry,
    decode_key,
    encode_bound,
    encode_key,
    encode_value,
)
from kvorum.durations import Duration, to_seconds, ttl_to_milliseconds, window_to_milliseconds
from kvorum.entry import Entry, IndexEntry, Page
from kvorum.errors import (
    InvalidArgument,
    KvorumError,
    LimitExceeded,
    OperationFailed,
    RangeTooLarge,
    ResultTooLarge,
)
from kvorum.model import LeaseOrId, RateLimit, RateLimitResult, RateLimitState, Sum
from kvorumpb.v1 import command_pb2 as pb
from kvorumpb.v1.kv_pb2 import Call, PutRequest

type StreamStatus = Literal["writing", "ended"]

_ALGORITHMS: Final = {
    "sliding_log": pb.RateLimit.SLIDING_LOG,
    "sliding_counter": pb.RateLimit.SLIDING_COUNTER,
    "gcra": pb.RateLimit.GCRA,
}


def put(
    key: Key,
    value: Any,
    *,
    ttl: Duration | None = None,
    metadata: bytes | None = None,
    index_entries: Iterable[IndexEntry] | None = None,
    keep_ttl: bool = False,
    lease: LeaseOrId | None = None,
    codec: Codec[Any],
) -> pb.Operation:
    operation = pb.Operation()
    written = operation.put
    written.key = encode_key(key)
    fill_put(
        written,
        key,
        value,
        codec,
        ttl=ttl,
        metadata=metadata,
        index_entries=index_entries,
        keep_ttl=keep_ttl,
        lease=lease,
    )
    return operation


def fill_put(
    written: pb.PutOperation | PutRequest,
    key: Key,
    value: Any,
    codec: Codec[Any],
    *,
    ttl: Duration | None,
    metadata: bytes | None,
    index_entries: Iterable[IndexEntry] | None,
    keep_ttl: bool,
    lease: LeaseOrId | None,
) -> None:
    """Set the value and the options of each kind of put, after its key.

    No option has a default, so a caller cannot forget one. An option that a PutRequest lacks raises
    AttributeError: such a put must be a transaction.
    """
    written.value = encode_value(value, codec, key)
    # Most puts do not have these fields, and setting a field takes time.
    if ttl is not None:
        written.ttl_ms = ttl_to_milliseconds(ttl)
    if metadata is not None:
        written.metadata = encode_metadata(metadata, key)
    if index_entries is not None:
        set_index_entries(written, index_entries, key)
    if keep_ttl:
        written.keep_ttl = True
    if lease is not None:
        cast("pb.PutOperation", written).lease = check_lease(lease)


def set_put_options(
    written: pb.PutOperation, *, keep_value: bool, keep_lease: bool, previous: bool
) -> None:
    """Add the options that only `Atomic.put` has."""
    written.keep_value = check_bool("keep_value", keep_value)
    written.keep_lease = check_bool("keep_lease", keep_lease)
    written.return_previous = check_bool("previous", previous)
    if keep_value and (written.metadata or written.index_entries):
        raise InvalidArgument("keep_value also keeps metadata and index entries: leave them out")
    if keep_lease and written.lease:
        raise InvalidArgument("a put takes lease or keep_lease, but not both")


def get(key: Key) -> pb.Operation:
    operation = pb.Operation()  # Arguments of a constructor take twice as long.
    operation.get.key = encode_key(key)
    return operation


def list_range(
    prefix: Key,
    start: Key | None,
    end: Key | None,
    *,
    limit: int,
    reverse: bool,
    keys_only: bool,
    count: bool = False,
    revision: int | None = None,
) -> pb.Operation:
    return pb.Operation(
        list=pb.ListOperation(
            range=encode_listed(prefix, start, end),
            limit=check_limit(limit),
            reverse=reverse,
            keys_only=keys_only,
            count=check_bool("count", count),
            revision=check_past_revision(revision),
        )
    )


def delete(key: Key, *, return_previous: bool = False) -> pb.Operation:
    return pb.Operation(
        delete=pb.DeleteOperation(key=encode_key(key), return_previous=return_previous)
    )


def delete_range(
    prefix: Key | None,
    start: Key | None,
    end: Key | None,
    limit: int | None,
    *,
    previous: bool = False,
) -> pb.Operation:
    if not prefix and start is None and end is None:
        raise InvalidArgument(
            'an empty prefix would delete every key: pass start="" if you want this'
        )
    if isinstance(prefix, str) and prefix.endswith("*"):
        raise InvalidArgument(
            "* is not a wildcard: pass 'user:' instead of 'user:*', or pass the prefix as bytes if"
            " the keys contain the *"
        )
    if limit is not None:
        _check_count("the limit of delete_range", limit, 1)
    _check_limit(
        "the limit of delete_range", "MAX_RANGE_RECORDS", limits.MAX_RANGE_RECORDS, limit or 0
    )
    return pb.Operation(
        delete_range=pb.DeleteRangeOperation(
            range=encode_range(prefix or "", start, end),
            limit=limit or 0,
            return_previous=check_bool("previous", previous),
        )
    )


def add(
    key: Key,
    amount: int,
    *,
    min: int | None = None,
    max: int | None = None,
    saturate: bool = False,
    ttl: Duration | None = None,
) -> pb.Operation:
    for bound in (min, max):
        if bound is not None:
            check_amount(bound)
    if min is not None and max is not None and min > max:
        raise InvalidArgument(f"min {min} is larger than max {max}")
    return pb.Operation(
        add=pb.AddOperation(
            key=encode_key(key),
            amount=check_amount(amount),
            min=min,
            max=max,
            saturate=check_bool("saturate", saturate),
            ttl_ms=ttl_to_milliseconds(ttl),
        )
    )


def append(
    prefix: Key,
    values: Sequence[Any],
    *,
    ttl: Duration | None,
    max_length: int | None,
    status: StreamStatus | None,
    codec: Codec[Any],
) -> pb.Operation:
    what = "the number of appended entries"
    _check_limit(what, "MAX_APPENDED_ENTRIES", limits.MAX_APPENDED_ENTRIES, len(values))
    operation = pb.Operation()
    appended = operation.append
    appended.prefix = encode_key(prefix)
    appended.values.extend([encode_value(value, codec, prefix) for value in values])
    if ttl is not None:
        appended.ttl_ms = ttl_to_milliseconds(ttl)
    if max_length is not None:
        _check_count("max_length", max_length, 1, limits.MAX_INTEGER)
        appended.max_length = max_length
    if status == "writing":
        appended.status = pb.AppendOperation.WRITING
    elif status == "ended":
        appended.status = pb.AppendOperation.ENDED
    elif status is not None:
        raise InvalidArgument(f"status must be 'writing' or 'ended', not {status!r}")
    return operation


def touch(key: Key, ttl: object) -> pb.Operation:
    if ttl is None:
        raise InvalidArgument("touch needs a ttl: use persist to remove the expiry time")
    return pb.Operation(
        touch=pb.TouchOperation(key=encode_key(key), ttl_ms=ttl_to_milliseconds(ttl))
    )


def persist(key: Key) -> pb.Operation:
    return pb.Operation(touch=pb.TouchOperation(key=encode_key(key)))


def rate_limit(rules: Sequence[RateLimit], *, required: bool = False) -> pb.Operation:
    if not rules:
        raise InvalidArgument("rate_limit takes at least one RateLimit")
    _check_limit("the number of rate limits", "MAX_RATE_LIMITS", limits.MAX_RATE_LIMITS, len(rules))
    operation = pb.RateLimitOperation(limits=[_encode_limit(rule) for rule in rules])
    if len(set(map(qualified_key, operation.limits))) < len(rules):
        raise InvalidArgument("two rate limits have the same key: each needs its own key")
    if required and any(rule.cost or rule.adjustment for rule in rules):  # Others always pass.
        operation.required = True
    return pb.Operation(rate_limit=operation)


def encode_metadata(metadata: object, key: Key) -> bytes:
    if not isinstance(metadata, bytes):
        raise InvalidArgument(
            f"the metadata of {key!r} is {metadata.__class__.__name__}, not bytes"
        )
    what = f"the metadata of {key!r}"
    _check_limit(what, "MAX_METADATA_BYTES", limits.MAX_METADATA_BYTES, len(metadata))
    return metadata


def set_index_entries(
    written: pb.PutOperation | PutRequest, index_entries: Iterable[IndexEntry], key: Key
) -> None:
    """Build the entries inside the message, because copying them into it takes as long again."""
    if not isinstance(index_entries, Iterable):
        raise InvalidArgument(f"the index entries of {key!r} must be an iterable")
    entries, distinct = written.index_entries, set()
    for entry in index_entries:
        value = _check_index_entry(entry, key)
        distinct.add((entry.index, value))
        added = entries.add()
        added.index, added.value = entry.index, value
        if entry.unique:
            added.unique = True
    if (count := len(entries)) > limits.MAX_INDEX_ENTRIES:
        what = f"the number of index entries of {key!r}"
        _check_limit(what, "MAX_INDEX_ENTRIES", limits.MAX_INDEX_ENTRIES, count)
    if len(distinct) < count:
        raise InvalidArgument(f"two index entries of {key!r} have the same index and value")
    if not count and collection_of(written.key):
        written.drop_index_entries = True


def read_result(
    operation: pb.Operation, result: pb.OperationResult, revision: int, codec: Codec[Any]
) -> Any:
    """Return what the method of `KV` with the same name returns."""
    match result.WhichOneof("result"):
        case "get":
            return decode_entry(result.get.record, codec) if result.get.HasField("record") else None
        case "put" if operation.put.return_previous:
            found = result.put.HasField("previous")
            return decode_entry(result.put.previous, codec) if found else None
        case "put":
            return revision
        case "delete" if operation.delete.return_previous:
            found = result.delete.deleted
            return decode_entry(result.delete.previous, codec) if found else None
        case "delete":
            return result.delete.deleted
        case "add":
            return Sum(result.add.value, result.add.applied, has_ttl=result.add.has_ttl)
        case "append":
            return result.append.last
        case "list":
            return _read_list(operation.list, result.list, revision, codec)
        case "delete_range":
            return _read_deleted(operation.delete_range, result.delete_range, codec)
        case "touch":
            return result.touch.touched
        case "rate_limit":
            return read_rate_limit(result.rate_limit)
        case other:
            raise KvorumError(f"the node returned a result of an unknown kind: {other}")


def _read_deleted(
    operation: pb.DeleteRangeOperation, result: pb.DeleteRangeResult, codec: Codec[Any]
) -> int | tuple[Entry[Any], ...]:
    if operation.return_previous:
        return tuple(decode_entry(record, codec) for record in result.previous)
    return result.deleted


def _read_list(
    operation: pb.ListOperation, result: pb.ListResult, revision: int, codec: Codec[Any]
) -> Page[Any]:
    if not (result.records or result.more):
        note_empty(operation.range)
    return Page(
        entries=tuple(
            decode_entry(record, codec, keys_only=operation.keys_only) for record in result.records
        ),
        cursor=None,
        complete=not result.more,
        revision=operation.revision or revision,
        count=result.count if operation.count else None,
    )


def read_rate_limit(result: pb.RateLimitResult) -> RateLimitResult:
    return RateLimitResult(
        allowed=result.allowed,
        states=tuple(map(_read_limit_state, result.states)),
    )


def _read_limit_state(state: pb.RateLimitState) -> RateLimitState:
    is_too_large = (retry_ms := state.retry_after_ms) == limits.MAX_INTEGER
    return RateLimitState(
        allowed=state.allowed,
        remaining=state.remaining,
        retry_after=math.inf if is_too_large else to_seconds(retry_ms),
        reset_after=to_seconds(reset_ms := state.reset_after_ms),
        # Missing in answers to retried writes.
        more_after=to_seconds(state.more_after_ms or min(retry_ms, reset_ms) or reset_ms),
        overdrawn_for=to_seconds(state.overdrawn_ms),
    )


def written_key(operation: pb.Operation) -> bytes | None:
    """Return the key that the operation writes. A branch may write each key only once."""
    match operation.WhichOneof("operation"):
        case "put":
            return operation.put.key
        case "delete":
            return operation.delete.key
        case "add":
            return operation.add.key
        case "touch":
            return operation.touch.key
        case _:
            return None


def name_key(error: OperationFailed, call: Call) -> None:
    """Add the key of the failed operation to the error of a call.

    The nodes store errors for retries, so their messages cannot change.
    """
    if isinstance(error, RangeTooLarge | ResultTooLarge):  # These are about all operations.
        return
    sent, position = call.txn.transaction, int(error.metadata.get("operation", 0))
    branch = sent.otherwise if "failed_check" in error.metadata else sent.operations
    if key := call.put.key or (position < len(branch) and written_key(branch[position])):
        error.metadata = {**error.metadata, "key": decode_key(key)}
        error.message += f" (key {error.key!r})"
        error.args = (error.message,)


def limited_keys(operation: pb.Operation) -> list[bytes]:
    """Return the keys of the rate limits. A branch may use each of them only once."""
    return [qualified_key(limit) for limit in operation.rate_limit.limits]


def check_size(transaction: pb.Transaction) -> None:
    """Raise `LimitExceeded` if the transaction is too large."""
    count = len(transaction.checks) + len(transaction.operations) + len(transaction.otherwise)
    if count > limits.MAX_TRANSACTION_OPERATIONS:
        raise _too_large("MAX_TRANSACTION_OPERATIONS", limits.MAX_TRANSACTION_OPERATIONS, count)
    if (size := transaction.ByteSize()) > limits.MAX_TRANSACTION_BYTES:
        raise _too_large("MAX_TRANSACTION_BYTES", limits.MAX_TRANSACTION_BYTES, size)


def _too_large(limit: str, maximum: int, actual: int) -> LimitExceeded:
    message = f"the transaction exceeds {limit} ({maximum:,}) with {actual:,}: split it"
    return LimitExceeded(message, limit=limit, maximum=maximum, actual=actual)


def _check_index_entry(entry: object, key: Key) -> bytes:
    """Return the encoded value of a valid entry."""
    if not isinstance(entry, IndexEntry):
        raise InvalidArgument(f"an index of {key!r} is {entry!r}, not an IndexEntry")
    index: object = entry.index
    if not isinstance(index, str) or not index:
        raise InvalidArgument(
            f"the name of an index of {key!r} must be text that is not empty, not {entry.index!r}"
        )
    try:
        name = entry.index.encode()
    except UnicodeEncodeError as error:
        raise InvalidArgument(
            f"the name of the index {entry.index!r} is not valid text: {error}"
        ) from None
    if len(name) > limits.MAX_INDEX_NAME_BYTES:  # Building the message takes time.
        what = f"the size of the name of the index {entry.index[:32]!r}"
        _check_limit(what, "MAX_INDEX_NAME_BYTES", limits.MAX_INDEX_NAME_BYTES, len(name))
    if not isinstance(entry.value, Key):
        raise InvalidArgument(
            f"a value for the index {entry.index!r} must be str or bytes, not "
            f"{entry.value.__class__.__name__}: use keys.ordered for numbers and times"
        )
    value = encode_bound(entry.value)
    if len(value) > limits.MAX_INDEX_VALUE_BYTES:
        what = f"the size of a value for the index {entry.index!r}"
        _check_limit(what, "MAX_INDEX_VALUE_BYTES", limits.MAX_INDEX_VALUE_BYTES, len(value))
    return value


def _encode_limit(rule: object) -> pb.RateLimit:
    if not isinstance(rule, RateLimit):
        raise InvalidArgument(f"rate_limit takes RateLimits, not {rule!r}")
    if rule.algorithm not in list(_ALGORITHMS):  # a dict would raise TypeError for a list
        raise InvalidArgument(
            f"the algorithm of {rule.key!r} must be one of {', '.join(_ALGORITHMS)}, "
            f"not {rule.algorithm!r}"
        )
    what = f"the limit of {rule.key!r}"
    _check_count(what, rule.limit, 1)
    if rule.algorithm == "sliding_log":
        what += " with sliding_log (larger ones need sliding_counter or gcra)"
        _check_limit(what, "MAX_SLIDING_LOG_LIMIT", limits.MAX_SLIDING_LOG_LIMIT, rule.limit)
    _check_limit(what, "MAX_RATE_LIMIT", limits.MAX_RATE_LIMIT, rule.limit)
    _check_count(f"the cost of {rule.key!r}", rule.cost, 0)
    if rule.burst is not None:
        if rule.algorithm != "gcra":
            raise InvalidArgument(f"the rate limit {rule.key!r} cannot have a burst: only gcra can")
        _check_count(f"the burst of {rule.key!r}", rule.burst, 1, rule.limit)
    limit = pb.RateLimit(
        key=encode_key(rule.key),
        algorithm=_ALGORITHMS[rule.algorithm],
        limit=rule.limit,
        window_ms=window_to_milliseconds(rule.window),
        cost=min(rule.cost, limits.MAX_INTEGER),
        burst=rule.burst or 0,
        reset=bool(rule.reset),
    )
    if (given := rule.adjustment) is not None:
        limit.adjustment.id = given.id
        limit.adjustment.taken_at_ms = check_integer("the time of the check", given.taken_at_ms)
        limit.adjustment.taken = check_integer("the cost of the check", given.taken)
        limit.adjustment.amount = check_integer("the amount", given.amount)
    return limit


def _check_count(what: str, number: object, least: int, most: int | None = None) -> None:
    if isinstance(number, bool) or not isinstance(number, int) or number < least:
        raise InvalidArgument(f"{what} must be an int of at least {least}, not {number!r}")
    if most is not None and number > most:
        raise InvalidArgument(f"{what} is {number}, which is more than the limit of {most}")


def _check_limit(what: str, limit: str, maximum: int, actual: int) -> None:
    if actual > maximum:
        raise LimitExceeded(
            f"{what} is {actual:,}; at most {maximum:,} is allowed",
            limit=limit,
            maximum=maximum,
            actual=actual,
        )
