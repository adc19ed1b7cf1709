"""The stored form of records: a serialized Record without its key.

The key of the row contains the key of the record, which is added again when a record is returned. A
large value is stored separately in VALUE, under the key and the revision of its write. The record
therefore moves to history without copying the value. The value is deleted when history deletes the
record. Callers that need the value of a stored record must call `load_value`.
"""

from typing import Final

from google.protobuf.message import DecodeError

from kvorum.errors import StorageError
from kvorum_node.machine.tables import Table
from kvorum_node.storage import layout
from kvorum_node.storage.engine import REPLACE_NODE, damage_error
from kvorumpb.v1.command_pb2 import Record

# Looking up a method of a message is slow, and every write calls these.
_decode: Final = Record.FromString
_encode: Final = Record.SerializeToString


def load(record: Record, key: bytes, stored: bytes) -> None:
    """Fill an empty record from its stored form.

    Raises StorageError if the data is not a record, which means that it is corrupt.
    """
    try:
        record.MergeFromString(stored)
    except DecodeError as error:
        raise _damaged(key) from error


def parse(key: bytes, stored: bytes) -> Record:
    """Parse a stored record, without setting its key. Raises like `load`."""
    try:
        return _decode(stored)
    except DecodeError as error:
        raise _damaged(key) from error


def read(key: bytes, stored: bytes) -> Record:
    """Parse a stored record and set its key. Raises like `load`."""
    record = parse(key, stored)
    record.key = key
    return record


def load_value(record: Record, key: bytes, values: Table) -> Record:
    """Load the value if it is stored separately. Returns the record. Raises StorageError."""
    if record.value_apart:
        record.value = value_apart(record, key, values)
        record.ClearField("value_apart")
    return record


def value_apart(record: Record, key: bytes, values: Table) -> bytes:
    """Load a value that is stored separately. Raises StorageError."""
    value = values.get(layout.version_key(key, record.revision))
    if value is None:
        raise damage_error(
            f"the value of {key[:48]!r} at revision {record.revision} is not there: the disk"
            f" has lost it; {REPLACE_NODE}"
        )
    return value


def store(record: Record, key: bytes, values: Table) -> bytes:
    """Return the stored form of a record. A large value is written to `values`."""
    if len(record.value) < layout.MIN_APART_BYTES:
        return _encode(record)
    values.put(layout.version_key(key, record.revision), record.value)
    kept = without_value(record)
    kept.metadata, kept.value_apart = record.metadata, True
    return _encode(kept)


def delete_value(stored: bytes, key: bytes, values: Table) -> None:
    """Delete the value of a record that is being deleted, if it is stored separately."""
    record = parse(key, stored)
    if record.value_apart:
        values.delete(layout.version_key(key, record.revision))


def without_value(record: Record) -> Record:
    """A copy without value and metadata, for requests with `keys_only`."""
    return Record(
        key=record.key,
        revision=record.revision,
        created_revision=record.created_revision,
        version=record.version,
        expire_time_ms=record.expire_time_ms,
        update_time_ms=record.update_time_ms,
        index_entries=record.index_entries,
        lease=record.lease,
    )


def _damaged(key: bytes) -> StorageError:
    return damage_error(
        f"what is stored under the key {key[:48]!r} is not a record: the disk has altered it;"
        f" {REPLACE_NODE}"
    )
