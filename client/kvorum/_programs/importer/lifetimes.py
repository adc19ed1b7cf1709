"""Finds the TTL of a record in a column or field.

Rule of this module: a record that may be meant to expire does so, or the import refuses it.
"""

import re
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from kvorum import limits
from kvorum._programs.importer import mongodb
from kvorum._programs.json_lines import fields, json_text
from kvorum._programs.json_lines.records import Record
from kvorum.errors import InvalidArgument

UNIX_TIME_SECONDS: Final = 1_000_000_000
"""A TTL of at least 31 years is probably a Unix time after 2001, as in DynamoDB."""

_NUMBER: Final = re.compile(r"\s*-?[0-9]+(\.[0-9]*)?\s*")
_THOUSANDS: Final = re.compile(r"[1-9]\d{0,2}\.\d{3}")
"""In many countries, 3.600 is 3600. Their spreadsheets do not separate cells with commas."""


class Lifetimes:
    """Applies --ttl-field and --expiry-field. Without them, it checks the field `ttl`."""

    def __init__(
        self, ttl_field: str, expiry_field: str, notes: Counter[str], *, has_no_ttl: bool
    ) -> None:
        self.separator: str | None = None
        """That of the cells, if the file is a table."""
        self.has_rows = False
        """Whether fields without a meaning become a part of the value."""
        self._field = ttl_field or expiry_field
        self._is_expiry = bool(expiry_field)
        self._has_no_ttl = has_no_ttl
        self._was_found = False
        self._notes = notes

    def convert(self, content: Any, parse: Callable[[Any], Record | None]) -> Record | None:
        """Return the record that `parse` makes of an item, or None if it has expired."""
        if self._has_no_ttl:
            return _permanent(parse(content))
        name = self._find(content, self._field or "ttl")
        if name is None:
            return parse(content)
        if not self._field:
            return self._convert_unasked(content, name, parse)
        self._was_found = True
        record = parse({other: value for other, value in content.items() if other != name})
        if record is None or content[name] in (None, ""):
            return record
        content = {name: mongodb.plain(content[name])}
        if not self._is_expiry:
            self._refuse_thousands(content[name])
            return replace(record, ttl=fields.read_ttl(content, name), expires_at=None)
        return record.until(_expiry(content, name))

    def check_field(self) -> None:
        """Refuse a field that no record has had. No record would expire after a typing error."""
        if self._field and not self._was_found:
            option = "--expiry-field" if self._is_expiry else "--ttl-field"
            raise InvalidArgument(
                f"no record has the column or field {self._field!r}: correct {option}"
            )

    def _find(self, content: Any, name: str) -> str | None:
        """Return the name as the item writes it. In a table, upper and lower case are equal."""
        if not isinstance(content, dict):
            return None
        if self.separator is None:
            return name if name in content else None
        return next((column for column in content if column.casefold() == name.casefold()), None)

    def _convert_unasked(
        self, content: dict[str, Any], name: str, parse: Callable[[Any], Record | None]
    ) -> Record | None:
        record, given = parse(content), content[name]
        if record is None or given in (None, ""):
            return record
        if record.ttl is None:
            if self.has_rows:
                raise InvalidArgument(
                    f"the field {name!r} can be a lifetime, or data: give --ttl-field {name} for"
                    f" seconds, --expiry-field {name} for a time, or --no-ttl to store it in a"
                    " value that does not expire"
                )
            return record
        self._refuse_thousands(given)
        has_unit = isinstance(given, str) and not _NUMBER.fullmatch(given)
        if record.ttl < UNIX_TIME_SECONDS or has_unit:
            return record
        if self.has_rows or not isinstance(given, float):
            raise InvalidArgument(
                f"the TTL of {record.ttl:.0f} seconds is more than 31 years: give --expiry-field"
                f" {name} if it is a Unix time, or --ttl-field {name} if it is a duration"
            )
        # Exports of old versions have each TTL with a point, and must not need an option.
        self._notes[f"TTLs of more than 31 years (give --expiry-field {name} for Unix times)"] += 1
        return record

    def _refuse_thousands(self, cell: Any) -> None:
        if self.separator not in (None, ",") and _THOUSANDS.fullmatch(ttl := cell.strip()):
            raise InvalidArgument(
                f"the TTL {ttl} is ambiguous: write {ttl.replace('.', '')} if the point separates"
                f" thousands, or {float(ttl):g}s if it is a decimal point"
            )


def _permanent(record: Record | None) -> Record:
    """Refuse a record whose format gives it a lifetime in spite of --no-ttl."""
    if record is None or record.ttl is not None:
        raise InvalidArgument(
            "the record has an expiry, which --no-ttl does not remove: omit the option, or add"
            " --key key to store all fields as a value that does not expire"
        )
    return record


def _expiry(content: dict[str, Any], name: str) -> float:
    """Read a Unix time in seconds, or a time in ISO 8601."""
    given = content[name]
    try:
        if not isinstance(given, str):
            at = fields.read_number(content, name) or 0.0
        elif _NUMBER.fullmatch(given):
            at = float(given)
        else:
            return fields.unix_time(given.strip())
    except TypeError, ValueError:  # also for a time without a time zone
        at = 0.0
    # A duration in this field would be a time in 1970, and its record would be skipped.
    if not UNIX_TIME_SECONDS <= at <= time.time() + limits.MAX_TTL_MS / 1000:
        raise InvalidArgument(
            f"field {name!r} must be a Unix time in seconds, or a time with a time zone such as"
            f" 2030-01-31T12:00:00Z, not {json_text.dumps(given)[:40]}"
        )
    return at
