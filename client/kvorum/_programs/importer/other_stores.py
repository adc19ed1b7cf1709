"""Converts records of other stores. There is one function for each format.

The values in these formats have no type, or are bytes. `ValueEncoding` selects how they are stored.
"""

from dataclasses import replace
from datetime import UTC, datetime
from enum import Enum
from typing import Any

from kvorum import codecs, keys, limits
from kvorum._programs.cli_base import infer_value
from kvorum._programs.json_lines import records
from kvorum._programs.json_lines.fields import (
    check_object,
    kind_of,
    read_base64,
    read_number,
    read_text,
    read_ttl,
)
from kvorum._programs.json_lines.records import Record
from kvorum.errors import InvalidArgument


class ValueEncoding(Enum):
    """How values without a type are stored."""

    TEXT = "text"
    """Store JSON objects and arrays as JSON, and other values as strings."""

    TYPED = "typed"
    """Store values like `kvorum put`, including numbers, true, false and null."""

    RAW = "raw"
    """Store the bytes of the value."""

    def encode(self, value: str | bytes, key: str) -> bytes:
        """Return the stored form of a value. Bytes that are not UTF-8 are not changed."""
        data = codecs.encode_value(value, codecs.TEXT, key) if isinstance(value, str) else value
        if self is ValueEncoding.RAW:
            return data
        try:
            text = data.decode()
        except UnicodeDecodeError:
            return data
        read = infer_value.read_typed if self is ValueEncoding.TYPED else infer_value.read_document
        return infer_value.encode(read(text), key)

    def encode_json(self, value: Any, key: str) -> bytes:
        """Return the stored form of a JSON value. TYPED and RAW only change strings."""
        if self is not ValueEncoding.TEXT and isinstance(value, str):
            return self.encode(value, key)
        return infer_value.encode(value, key)


def parse_json(content: Any, values: ValueEncoding) -> Record | None:
    """Read kvorum's own format, which other programs can write, too."""
    record = records.parse_record(content)
    if (
        record is not None
        and values is not ValueEncoding.TEXT
        and isinstance(content.get("value"), str)
    ):
        return replace(record, value=values.encode_json(content["value"], record.key))
    return record


def parse_etcd(content: Any, values: ValueEncoding) -> Record:
    """Read the output of `etcdctl get -w json`. Keys and values are base64, without TTLs."""
    content = check_object(content, '{"key": "dXNlcjox", "value": "YWxpY2U="}')
    read_text(content, "key")
    key = read_base64(content, "key").decode("utf-8", "surrogateescape")
    return Record(key, values.encode(read_base64(content, "value"), key))


def parse_consul(content: Any, values: ValueEncoding) -> Record:
    """Read the output of `consul kv export`, or of the HTTP API, which capitalizes field names."""
    content = check_object(content, '{"key": "app/name", "flags": 0, "value": "c2hvcA=="}')
    lower = {name.lower(): value for name, value in content.items()}
    key = read_text(lower, "key")
    return Record(key, values.encode(read_base64(lower, "value"), key))


def parse_cloudflare(content: Any, values: ValueEncoding) -> Record | None:
    """Read the bulk format of Workers KV. Returns None if the record has expired."""
    content = check_object(content, '{"key": "user:1", "value": "alice", "expiration_ttl": 3600}')
    key = read_text(content, "key")
    value = read_text(content, "value")
    ttl = read_ttl(content, "expiration_ttl")
    expiration = read_number(content, "expiration")
    metadata = content.get("metadata")
    record = Record(
        key,
        values.encode(read_base64(content, "value") if content.get("base64") else value, key),
        ttl,
        b"" if metadata is None else infer_value.encode(metadata, key),
    )
    if ttl is None and expiration is not None:  # the same precedence as in Cloudflare's API
        return record.until(_instant(expiration).timestamp())
    return record


def parse_deno(content: Any, values: ValueEncoding) -> Record:
    """Read an entry of Deno KV, as the program in docs/reference/export-programs.md writes it."""
    content = check_object(content, '{"key": ["user", 1], "value": "alice"}')
    parts = content.get("key")
    if not isinstance(parts, list):
        raise InvalidArgument(f"field 'key' must be an array, not {kind_of(parts)}")
    key = keys.SEPARATOR.join(map(_deno_part, parts))
    if "value" in content:
        return Record(key, values.encode_json(content["value"], key))
    if "base64" in content:
        return Record(key, read_base64(content, "base64"))
    raise InvalidArgument(
        "field 'value' is missing: export with the program in docs/reference/export-programs.md"
    )


def _deno_part(part: Any) -> str:
    """Return a part like `keys.build`. A part that it does not support becomes "%=" and its JSON.

    No escaped text begins with "%=", so the keys [true] and ["true"] remain different.
    """
    if isinstance(part, str) and part:
        return keys.escape(part)
    if type(part) is int and limits.MIN_INTEGER <= part <= limits.MAX_INTEGER:
        return keys.integer(part)
    return "%=" + keys.escape(infer_value.encode(part, "key").decode())


def _instant(unix_seconds: float) -> datetime:
    try:
        return datetime.fromtimestamp(unix_seconds, UTC)
    except OSError, OverflowError, ValueError:
        raise InvalidArgument(
            f"field 'expiration' must be seconds since 1970, not {unix_seconds}"
        ) from None
