"""Detects the format of a file, and converts its items to records."""

import json
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from io import BufferedReader
from itertools import chain
from typing import Any, Final

from kvorum import codecs
from kvorum._calls import operations
from kvorum._programs.cli_base.text import TextInput
from kvorum._programs.importer import containers, env_file, formats, rows, unsupported
from kvorum._programs.importer import other_stores as foreign
from kvorum._programs.importer.columns import Columns
from kvorum._programs.importer.formats import Format, Guess
from kvorum._programs.importer.json_values import PIECE_CHARACTERS, Item, read_items
from kvorum._programs.importer.lifetimes import Lifetimes
from kvorum._programs.importer.other_stores import ValueEncoding
from kvorum._programs.importer.source import open_content
from kvorum._programs.importer.syntax import Syntax
from kvorum._programs.importer.table import Table
from kvorum._programs.json_lines.records import MIN_TTL_SECONDS, Record
from kvorum.errors import InvalidArgument

type Parse = Callable[[Any], Record | None]
"""Converts an item to a record, or to None if it has expired."""

_PARSERS: Final[Mapping[Format, Callable[[Any, ValueEncoding], Record | None]]] = {
    Format.JSON: foreign.parse_json,
    Format.ETCD: foreign.parse_etcd,
    Format.CONSUL: foreign.parse_consul,
    Format.CLOUDFLARE: foreign.parse_cloudflare,
    Format.DENO: foreign.parse_deno,
}
_CSV: Final = Syntax()


class Leased(Enum):
    """What happens to keys that have a lease. A file does not say when the lease ends."""

    SKIP = "skip"
    PERMANENT = "permanent"


@dataclass(frozen=True, slots=True)
class Options:
    """Information about a file that the user gives."""

    format: Format | None = None
    """None: detect the format."""

    encoding: str | None = None
    """None: detect UTF-8, UTF-16 or UTF-32 from the first bytes."""

    key: str = ""
    """The column or field that contains the key. Empty: `key`."""

    columns: Sequence[str] = ()
    """The names of the columns of a CSV file without a header."""

    prefix: str = ""
    """Is added to the beginning of each key and of the name of each index."""

    values: ValueEncoding = ValueEncoding.TEXT

    skip_lines: int | None = None
    """The number of lines above the table in a CSV file. None: search for the header."""

    ttl_field: str = ""
    """The column or field that contains the TTL."""

    expiry_field: str = ""
    """The column or field that contains the time at which the record expires."""

    keeps_indexes: bool = False
    """Whether the names of the indexes do not get the prefix."""

    keeps_key: bool = False
    """Whether the column or field of the key is also stored in the value."""

    has_no_ttl: bool = False
    """Whether the column or field `ttl` of a row is data."""

    leased: Leased | None = None
    """None: refuse keys with a lease."""

    may_repeat_fields: bool = False
    """Whether an object may have different values for one field. The last one counts."""

    syntax: Syntax = _CSV

    array: str = ""
    """The field of a JSON object whose array has the records. Dots lead to nested fields."""


class Reader:
    """Iterates over the records of a file, and counts unusual records."""

    def __init__(self, source: BufferedReader, options: Options) -> None:
        self.source = source
        self.format = options.format
        self.expired = 0
        """The number of records that were skipped because they have expired."""
        self.padded = 0
        """The number of keys that begin or end with white space, which users easily overlook."""
        self.key_field = options.key
        self.removed_keys = 0
        """The number of objects that were stored without the column or field of their key."""
        self.notes = Counter[str]()
        """Other things that the user may not expect, and how often they occurred."""
        self.is_array = False
        """Whether the file is a JSON array. Unlike lines, an array has a visible end."""
        self.columns = Columns(options.prefix)
        self._options = options
        self._lists = containers.ListUnpacker(options.format, options.key, self.notes)
        self._lifetimes = Lifetimes(
            options.ttl_field, options.expiry_field, self.notes, has_no_ttl=options.has_no_ttl
        )

    @property
    def is_partial(self) -> bool:
        """Whether the file contains only a part of the selected records."""
        return self._lists.is_partial

    def __iter__(self) -> Iterator[Record]:
        """Read the file. This can be done only once.

        Raises:
            InvalidArgument: the file is invalid. The message contains the line number and explains
                the error.
        """
        items, parse = self._open()
        for item in items:
            try:
                record = self._lifetimes.convert(item.fields, parse)
                if record is None:
                    self.expired += 1
                    continue
                if self._is_left_out_for_lease(record, item.fields):
                    continue
                if self._options.prefix:
                    record = self._with_prefix(record)
                _check(record)
            except InvalidArgument as error:
                raise InvalidArgument(f"line {item.line}: {error}") from None
            if record.ttl == MIN_TTL_SECONDS and record.is_stream_state:
                self.notes["expired streams, which the store deletes after the import"] += 1
            self.padded += record.key != record.key.strip()
            yield record
        self._lifetimes.check_field()

    def _is_left_out_for_lease(self, record: Record, content: dict[str, Any]) -> bool:
        # The HTTP gateway of etcd writes integers as strings.
        if self._lifetimes.has_rows or content.get("lease") in (None, 0, "0"):
            return False
        if self.format not in (Format.ETCD, Format.JSON):
            return False
        if self._options.leased is None:
            raise InvalidArgument(
                f"{record.key!r} has a lease, and the file does not say when it ends: give --leased"
                " skip to leave out such keys, or --leased permanent to store them without a lease"
            )
        is_left_out = self._options.leased is Leased.SKIP
        what = "skipped records with a lease" if is_left_out else "records that lost their lease"
        self.notes[what] += 1
        return is_left_out

    def _with_prefix(self, record: Record) -> Record:
        """Without the prefix in their names, the indexes of the original would find the copy."""
        prefix, entries = self._options.prefix, record.index_entries
        if entries and not self._options.keeps_indexes:
            entries = tuple(replace(entry, index=prefix + entry.index) for entry in entries)
            self.notes["records whose index names got the prefix, too (see --keep-indexes)"] += 1
        return replace(record, key=prefix + record.key, index_entries=entries)

    def _open(self) -> tuple[Iterator[Item], Parse]:
        """Return the items of the file, and the function that converts them to records."""
        options = self._options
        first_bytes, content = open_content(self.source)
        encoding = _choose_encoding(first_bytes, options.encoding)
        beginning = first_bytes.decode(encoding, "replace").lstrip("\ufeff \t\r\n")
        unsupported.refuse_binary(first_bytes, beginning)
        self.format = self.format or _guess_text_format(beginning, options)
        text = TextInput(content, encoding, newline="" if self.format is Format.CSV else None)
        if options.array and self.format in (Format.CSV, Format.ENV):
            raise InvalidArgument("--array selects a field of JSON, but the file is not JSON")
        if self.format is Format.CSV:
            key = options.key or "key"
            table = Table(
                text, key, options.columns, options.skip_lines, self.notes, syntax=options.syntax
            )
            self._lifetimes.separator, self._lifetimes.has_rows = table.separator, True
            is_typed = options.values is ValueEncoding.TYPED
            self.columns.may_have_thousands = table.separator == ";" and not is_typed
            return iter(table), partial(
                rows.parse_row,
                key_column=key,
                values=options.values,
                columns=self.columns,
                keeps_key=options.keeps_key,
                has_no_ttl=options.has_no_ttl,
                on_removal=self._note_removal,
            )
        if self.format is Format.ENV:
            return env_file.read_variables(text, self.notes), partial(
                rows.parse_variable, values=options.values
            )
        self.is_array = beginning.startswith("[") or bool(options.array)
        return self._open_json(text)

    def _open_json(self, text: TextInput) -> tuple[Iterator[Item], Parse]:
        options = self._options
        items = read_items(
            text,
            self._lists,
            self.notes,
            may_repeat=options.may_repeat_fields,
            may_split=not options.key,
            array=options.array,
        )
        if self.format is not Format.OBJECT:
            items = self._lists.unpack(items)
        sample = [] if self.format and not options.key else _take_sample(items, text)
        items = chain(sample, items)
        if sample and not self.format:
            formats.refuse_dynamodb(sample[0].fields)
        if options.key:
            self._lifetimes.has_rows = True
            taken = {options.key, options.ttl_field or options.expiry_field or options.key}
            has_pairs = all(
                rows.is_pair(item.fields.keys() - taken, has_no_ttl=options.has_no_ttl)
                for item in sample
                if isinstance(item.fields, dict)
            )
            return items, partial(
                rows.parse_object,
                key_field=options.key,
                values=options.values,
                keeps_key=options.keeps_key,
                has_pairs=has_pairs,
                has_no_ttl=options.has_no_ttl,
                on_removal=self._note_removal,
            )
        self.format = self.format or containers.guess_container(sample)
        if self.format is Format.OBJECT:
            fields = containers.unpack_objects(items, is_guessed=options.format is None)
            return fields, partial(self._parse, Format.JSON)
        if self.format is Format.CLOUDFLARE:
            items = containers.unpack_bulk_get(items, self.notes)
        if self.format is not None:
            return items, partial(self._parse, self.format)
        guess = Guess(
            [item.fields for item in sample],
            is_array=self.is_array,
            has_value_option=options.values is not ValueEncoding.TEXT,
        )
        return items, partial(self._parse_guessed, guess)

    def _note_removal(self) -> None:
        self.removed_keys += 1

    def _parse_guessed(self, guess: Guess, content: Any) -> Record | None:
        self.format = kind = guess.check(content)
        try:
            return self._parse(kind, content)
        except InvalidArgument as error:
            if kind is Format.JSON:
                raise
            raise InvalidArgument(
                f"{error} (the file was read as {kind.value}; --key NAME stores all fields)"
            ) from None

    def _parse(self, kind: Format, content: Any) -> Record | None:
        record = _PARSERS[kind](content, self._options.values)
        for field in formats.ignored_fields(kind, content):
            self.notes[containers.ignored(field)] += 1
        if kind is Format.ETCD and "value" not in content:
            self.notes["records without a value, which were stored with an empty one"] += 1
        return record


def _choose_encoding(first_bytes: bytes, given: str | None) -> str:
    """Refuse an encoding that contradicts the byte-order mark."""
    found = json.detect_encoding(first_bytes)
    marked = {"utf-8-sig": "utf-8", "utf-16": "utf-16", "utf-32": "utf-32"}.get(found)
    if given and marked and not given.startswith(marked):
        raise InvalidArgument(
            f"the file begins with the byte-order mark of {marked.upper()}, so it is not"
            f" {given.upper()}: leave out --encoding"
        )
    return given or found


def _guess_text_format(beginning: str, options: Options) -> Format | None:
    """Return CSV or ENV, or None if the text is JSON."""
    if beginning[:1] in ("{", "[", "") and options.skip_lines is None:
        return None
    has_table_option = options.key or options.columns or options.skip_lines is not None
    if not has_table_option and env_file.begins_with_variable(beginning):
        return Format.ENV
    return Format.CSV


def _check(record: Record) -> None:
    """Raise the errors that the client would raise later, because the line is known here."""
    operations.put(
        record.key,
        record.value,
        ttl=record.ttl,
        metadata=record.metadata or None,
        index_entries=record.index_entries or None,
        codec=codecs.BYTES,
    )


def _take_sample(items: Iterator[Item], text: TextInput) -> list[Item]:
    """Return the items in the first piece of the text, but at least two if there are two."""
    sample = []
    for item in items:
        sample.append(item)
        if text.characters > PIECE_CHARACTERS and len(sample) > 1:
            break
    return sample
