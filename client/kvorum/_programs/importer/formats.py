"""The formats, the shape of their records, and the guess of the format of JSON objects."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from types import UnionType
from typing import Any, Final

from kvorum._programs.cli_base import infer_value
from kvorum._programs.json_lines import records
from kvorum._programs.json_lines.json_text import Number
from kvorum.errors import InvalidArgument


class Format(Enum):
    """The formats, with their names for `--format`."""

    JSON = "json"
    CSV = "csv"
    ENV = "env"
    ETCD = "etcd"
    CONSUL = "consul"
    CLOUDFLARE = "cloudflare"
    DENO = "deno"
    OBJECT = "object"
    """One JSON object that maps keys to values."""


@dataclass(frozen=True, slots=True)
class _Shape:
    """All fields that a record of a format can have, with their types."""

    required: Mapping[str, type | UnionType]
    optional: Mapping[str, type | UnionType]
    """These fields can also be null."""

    def matches(self, fields: dict[str, Any]) -> bool:
        return self.required.keys() <= fields.keys() and all(
            isinstance(value, self.required[name])
            if name in self.required
            else name in self.optional and isinstance(value, self.optional[name] | None)
            for name, value in fields.items()
        )


_NUMBER: Final = int | float | Number
_INT64: Final = int | str
"""The HTTP gateway of etcd writes integers as strings."""

_SHAPES: Final = {
    Format.JSON: _Shape(
        {"key": str},
        dict.fromkeys(records.FIELDS | records.STORE_FIELDS | {"lease"}, object) | {"base64": str},
    ),
    Format.CLOUDFLARE: _Shape(
        {"key": str, "value": str},
        {
            "expiration": _NUMBER,
            "expiration_ttl": _NUMBER | str,
            "metadata": object,
            "base64": bool,
        },
    ),
    Format.ETCD: _Shape(
        {"key": str, "create_revision": _INT64, "mod_revision": _INT64},
        {"value": str, "version": _INT64, "lease": _INT64},
    ),
    Format.CONSUL: _Shape(
        {"key": str, "flags": int, "value": str | None},
        dict.fromkeys(["lockindex", "createindex", "modifyindex"], int)
        | dict.fromkeys(["session", "namespace", "partition"], str),
    ),
    Format.DENO: _Shape({"key": list, "versionstamp": str}, {"value": object, "base64": str}),
}
_CONSUL_ONLY: Final = ("flags", "session", "namespace", "partition")
"""Fields that programs can set in Consul, and that kvorum cannot store."""


def matches(kind: Format, content: Any) -> bool:
    """Return whether a JSON value has the whole shape of a record of the format."""
    return isinstance(content, dict) and _SHAPES[kind].matches(_normalize(kind, content))


def ignored_fields(kind: Format, content: dict[str, Any]) -> Iterator[str]:
    """Yield the fields of a record that are not imported, except revisions of the other store."""
    shape, fields = _SHAPES[kind], _normalize(kind, content)
    yield from (name for name in fields if not (name in shape.required or name in shape.optional))
    if kind is Format.CONSUL:
        yield from (name for name in _CONSUL_ONLY if fields.get(name))
    elif kind is Format.CLOUDFLARE and fields.get("expiration") and fields.get("expiration_ttl"):
        yield "expiration"
    elif kind is Format.JSON and not {"revision", "created_revision"} <= fields.keys():
        # kvorum did not write this record, so a field such as "version" is data of the user.
        yield from sorted(fields.keys() & records.STORE_FIELDS - {"expires_at"})


def _normalize(kind: Format, fields: dict[str, Any]) -> dict[str, Any]:
    """The HTTP API of Consul capitalizes the names of the fields."""
    if kind is Format.CONSUL and "Key" in fields and all(name[:1].isupper() for name in fields):
        return {name.lower(): value for name, value in fields.items()}
    return fields


class Guess:
    """The formats whose shape all records have had so far.

    Only JSON and CLOUDFLARE have records in common: {"key": "a", "value": "b"}. Both formats store
    such a record in the same way, unless the string contains a JSON object or array.
    """

    def __init__(self, sample: Sequence[Any], *, is_array: bool, has_value_option: bool) -> None:
        """Begin with the first records. `has_value_option`: --typed or --raw was given."""
        self._is_array = is_array
        self._has_value_option = has_value_option
        self._possible = list(_SHAPES)
        for content in sample:
            if not self._narrow(content):
                break  # `check` reports this record
        if len(self._possible) == len(_SHAPES):
            self._possible = [Format.JSON]
        if self._possible == [Format.ETCD] and not any("value" in fields for fields in sample):
            raise InvalidArgument(
                "the export of etcd has no values: export again without --keys-only, or give"
                " --format etcd if the values are empty"
            )

    def check(self, content: Any) -> Format:
        """Return the format of the next record.

        Raises:
            InvalidArgument: the record has two readings, or not the shape of the previous ones.
        """
        if self._possible == [Format.JSON]:
            return Format.JSON  # its parser explains what is wrong with a record
        if not self._narrow(content):
            if Format.JSON not in self._possible:
                name = self._possible[0].value
                raise InvalidArgument(
                    f"the previous records are in the format of {name}, but this one has other"
                    f" fields or types: give --format {name}, or store all fields with --key NAME"
                )
            self._possible = [Format.JSON]
        if len(self._possible) > 1 and self._has_two_readings(content["value"]):
            if self._is_array:
                raise InvalidArgument(
                    "the value is a string that contains JSON: give --format cloudflare to store"
                    " such values as JSON, or --format json to store them as strings"
                )
            # `kvorum export` writes lines, and the bulk format of Cloudflare is an array.
            self._possible = [Format.JSON]
        return self._possible[0]

    def _narrow(self, content: Any) -> bool:
        """Keep the formats that match the record. If there are none, return False instead."""
        matching = [kind for kind in self._possible if matches(kind, content)]
        self._possible = matching or self._possible
        return bool(matching)

    def _has_two_readings(self, value: str) -> bool:
        return not self._has_value_option and infer_value.read_document(value) != value


def refuse_dynamodb(content: Any) -> None:
    """Raise `InvalidArgument` for the first object of an export of DynamoDB."""
    match content:
        case {"Item": dict(item), **rest} if item and not rest:
            is_export = all(
                isinstance(attribute, dict) and len(attribute) == 1 for attribute in item.values()
            )
        case {"Items": list(), "ScannedCount": int()}:
            is_export = True
        case _:
            is_export = False
    if is_export:
        raise InvalidArgument(
            "the file is an export of DynamoDB, in which each value is an object with its type:"
            " docs/reference/export-programs.md explains how to write the records as lines of JSON"
        )
