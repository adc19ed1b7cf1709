"""Converts records to lines of JSON and back, without loss.

    {"key": "user:1", "value": {"name": "alice"}}     a value that kvorum stored as JSON
    {"key": "note", "text": "hello\\n"}                other UTF-8 text
    {"key": "logo", "base64": "iVBORw0KGgo="}         other bytes

Optional fields:

    "expires_at": "2030-01-31T12:00:00.000+00:00"     the time at which the record expires
    "ttl": 299.5                                      instead: seconds that count from the import
    "metadata_base64": "AAE="
    "index_entries": [{"index": "email", "value": "a@b", "unique": true}]
    "partition": "3/12"                               the record must return to the partition 3 of a
                                                      namespace with 12 partitions

Rule of this module: reading a line restores the same bytes. A stored value is written as "value"
only if encoding it again results in the same bytes. JSON with other spacing or spelling is written
as "text".
"""

import base64
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from kvorum import codecs
from kvorum._base.protocol.namespaces import hash_tag, partition_of
from kvorum._programs.json_lines import fields, json_text
from kvorum.durations import Seconds
from kvorum.entry import Entry, IndexEntry
from kvorum.errors import InvalidArgument

_VALUES: Final = {"value", "text", "base64"}
FIELDS: Final = {"key", "ttl", "metadata_base64", "index_entries", "partition"} | _VALUES
STORE_FIELDS: Final = frozenset(
    ["revision", "created_revision", "version", "updated_at", "expires_at", "index_value"]
)
"""Additional fields of `kvorum get --json` and `kvorum list --json`. The import uses only
`expires_at`, because the store assigns the others when it writes the record."""


MIN_TTL_SECONDS: Final = 0.001

_STREAM_STATE: Final = re.compile(rb'\{"first":\d+,"last":\d+,"status":"(open|writing|ended)"\}')


class Partition(NamedTuple):
    number: int
    total: int

    def is_foreign(self, key: str) -> bool:
        """Whether the hash of the key selects another partition."""
        return partition_of(codecs.encode_key(key), self.total) != self.number

    def binds(self, record: Record) -> bool:
        """Whether a write to the whole namespace could not put the record into this partition."""
        return self.is_foreign(record.key) or local_unique_index(record) is not None


@dataclass(slots=True)  # Not frozen, because an import creates each record several times.
class Record:
    """A key, the bytes of its value, and the data that is stored with them."""

    key: str
    value: bytes
    ttl: float | None = None
    """The remaining TTL in seconds. None if the record does not expire."""
    metadata: bytes = b""
    index_entries: tuple[IndexEntry, ...] = ()
    partition: Partition | None = None
    """None if the key selects the partition."""
    expires_at: float | None = None
    """The Unix time at which `ttl` ends. None if the TTL only begins when the record is written."""

    @property
    def is_stream_state(self) -> bool:
        """Whether the nodes delete the entries of a stream when this record expires."""
        return self.key.endswith("state") and _STREAM_STATE.fullmatch(self.value) is not None

    def ttl_at(self, now: float) -> float | None:
        """Return the TTL for a write at this Unix time."""
        ttl = self.ttl if self.expires_at is None else max(self.expires_at - now, MIN_TTL_SECONDS)
        return None if ttl is None else Seconds(ttl)

    def until(self, expires_at: float) -> Record | None:
        """Return the record with this Unix time as its expiry, or None if the time has passed.

        The state of a stream is returned even then, because its entries have no expiry.
        """
        ttl = expires_at - time.time()
        if ttl <= 0 and self.is_stream_state:
            ttl = MIN_TTL_SECONDS
        return replace(self, ttl=ttl, expires_at=expires_at) if ttl > 0 else None


def local_unique_index(record: Record) -> str | None:
    """Return a unique index that lacks the hash tag of the key. Only one partition can write it."""
    for entry in record.index_entries:
        if entry.unique:
            name = entry.index.encode(errors="surrogatepass")
            if hash_tag(name) == name or hash_tag(name) != hash_tag(codecs.encode_key(record.key)):
                return entry.index
    return None


def of_entry(entry: Entry[bytes], at: datetime | None) -> Record:
    """Convert an entry to a record. The record has a TTL only if the current log time is given."""
    ttl = None
    if at is not None and entry.expires_at is not None:
        ttl = (entry.expires_at - at).total_seconds()
    return Record(entry.key, entry.value, ttl, entry.metadata, entry.index_entries)


def describe(record: Record, *, parse: bool = True) -> dict[str, Any]:
    """Convert a record to an object for JSON. `parse` is that of `json_text.describe_value`."""
    content = {"key": record.key, **json_text.describe_value(record.value, parse=parse)}
    if record.expires_at is not None:
        expires_at = datetime.fromtimestamp(record.expires_at, UTC)
        content["expires_at"] = expires_at.isoformat(timespec="milliseconds")
    elif record.ttl is not None:
        content["ttl"] = record.ttl
    if record.metadata:
        content["metadata_base64"] = _encode_base64(record.metadata)
    if record.index_entries:
        content["index_entries"] = [
            {"index": entry.index, "value": entry.value, "unique": entry.unique}
            for entry in record.index_entries
        ]
    if record.partition is not None:
        content["partition"] = f"{record.partition.number}/{record.partition.total}"
    return content


def format_record(record: Record, *, parse: bool = True) -> bytes:
    """Return the record as a line of JSON, including the newline."""
    return json_text.dump_line(describe(record, parse=parse))


def parse_record(content: Any) -> Record | None:
    """Convert a JSON object to a record. Returns None if the record has expired.

    Args:
        content: a value that `json_text.loads` returned.

    Raises:
        InvalidArgument: the object is not a record. The message names the wrong field.
    """
    content = fields.check_object(content, '{"key": "user:1", "value": {"name": "alice"}}')
    if "key" not in content:
        raise InvalidArgument(
            f"field 'key' is missing; the object has {', '.join(content) or 'no fields'}: select"
            " the field of the keys with --key NAME, or use --format object if each field is a key"
        )
    key = fields.read_text(content, "key")
    # The field "lease" of another program may be meant to make the record expire.
    known = FIELDS | STORE_FIELDS | ({"lease"} if "created_revision" in content else set())
    if unknown := sorted(content.keys() - known):
        usual = ", ".join(sorted(FIELDS - {"partition"}))  # only exports have this field
        raise InvalidArgument(
            f"field {unknown[0]!r} is unknown: a record has {usual}; to store"
            " all fields as the value, use --key key"
        )
    ttl = fields.read_ttl(content)
    expires_at = content.get("expires_at")
    if expires_at is not None and ttl is not None:
        raise InvalidArgument("fields 'expires_at' and 'ttl' cannot be combined")
    record = Record(
        key,
        _parse_value(key, content),
        ttl,
        fields.read_base64(content, "metadata_base64"),
        tuple(_parse_index_entries(content.get("index_entries", []))),
    )
    # Earlier versions have written the field for every record with a unique index entry.
    if "partition" in content and (origin := _parse_partition(content["partition"])).binds(record):
        record = replace(record, partition=origin)
    return record if expires_at is None else record.until(_parse_expiry(expires_at))


def _parse_partition(text: object) -> Partition:
    match = re.fullmatch("([0-9]{1,9})/([0-9]{1,9})", text) if isinstance(text, str) else None
    if match is None or int(match[1]) >= int(match[2]):
        raise InvalidArgument(
            "field 'partition' must be a number from 0 and the number of partitions, such as"
            ' "3/12"; to store all fields as the value, use --key key'
        )
    return Partition(int(match[1]), int(match[2]))


def _parse_value(key: str, content: dict[str, Any]) -> bytes:
    given = sorted(content.keys() & _VALUES)
    if len(given) > 1:
        raise InvalidArgument(f"fields {given[0]!r} and {given[1]!r} cannot be combined")
    match given:
        case ["value"]:
            return codecs.encode_value(content["value"], json_text.VALUE, key)
        case ["text"]:
            return codecs.encode_value(fields.read_text(content, "text"), codecs.TEXT, key)
        case ["base64"]:
            fields.read_text(content, "base64")  # null is not allowed
            return fields.read_base64(content, "base64")
    raise InvalidArgument("one of the fields 'value', 'text' and 'base64' is required")


def _parse_expiry(expires_at: Any) -> float:
    try:
        return fields.unix_time(expires_at)
    except TypeError, ValueError:
        raise InvalidArgument(
            "field 'expires_at' must be a time with a time zone such as 2030-01-31T12:00:00+00:00,"
            f" not {expires_at!r}"
        ) from None


def _parse_index_entries(content: object) -> Iterator[IndexEntry]:
    if not isinstance(content, list):
        raise InvalidArgument("field 'index_entries' must be an array")
    for element in content:
        match element:
            case {"index": str(index), "value": str(value), "unique": bool(unique), **rest} if (
                not rest
            ):
                yield IndexEntry(index, value, unique)
            case {"index": str(index), "value": str(value), **rest} if not rest:
                yield IndexEntry(index, value)
            case _:
                raise InvalidArgument(
                    'an index entry must be {"index": "...", "value": "...", "unique": true};'
                    ' the default of "unique" is false'
                )


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")
