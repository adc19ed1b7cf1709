"""`kvorum import | export`: reads records from files in many formats, and writes lines of JSON."""

import codecs
import re
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, BinaryIO, Final

import typer

from kvorum import limits, toolkit
from kvorum._programs.cli.data.reading import RevisionOption
from kvorum._programs.cli_base import console, part_file
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import TargetOption, TimeoutOption
from kvorum._programs.cli_base.partitions import ForeignOption
from kvorum._programs.cli_base.paths import open_source, size_of
from kvorum._programs.cli_base.progress import show_progress
from kvorum._programs.cli_base.store import choose_namespace, choose_target, with_store
from kvorum._programs.importer.existing import Existing, count_repeated
from kvorum._programs.importer.formats import Format
from kvorum._programs.importer.other_stores import ValueEncoding
from kvorum._programs.importer.procedure import Import
from kvorum._programs.importer.reader import Leased, Options, Reader
from kvorum._programs.importer.record_writer import CHUNK_RECORDS, RETRY_SECONDS
from kvorum._programs.importer.syntax import Syntax
from kvorum._programs.json_lines import records
from kvorum._programs.json_lines.export import Export
from kvorum.errors import InvalidArgument, KvorumError
from kvorum.patterns.batch import DEFAULT_IN_FLIGHT, MAX_IN_FLIGHT

if TYPE_CHECKING:
    from kvorum import KV

STDOUT: Final = "-"

_FILE_NAME: Final = re.compile(r"(\.{1,2}|~)/.*|.*\.(jsonl?|ndjson|csv|txt|bak|backup|dump|out)")
"""A prefix that is probably meant as a file name."""


def _check_encoding(name: str | None) -> str | None:
    if not name:
        return None
    try:
        b"a".decode(
            name, "replace"
        )  # codecs.lookup also accepts base64, which is not a text encoding
        return codecs.lookup(name).name
    except LookupError, UnicodeError:
        raise typer.BadParameter(f"{name!r} is not a known text encoding") from None


FormatOption = Annotated[
    Format | None,
    typer.Option("--format", metavar="FORMAT", help="The format. Default: detect it."),
]
KeyFieldOption = Annotated[
    str, typer.Option("--key", metavar="NAME", help="The column or field that contains the key.")
]
KeepKeyOption = Annotated[
    bool, typer.Option("--keep-key", help="Store all fields as the value, including that of --key.")
]
ColumnsOption = Annotated[
    str, typer.Option(metavar="NAME,...", help="The column names of a CSV file without a header.")
]
SkipLinesOption = Annotated[
    int | None,
    typer.Option(
        metavar="N", min=0, max=10_000, help="The number of lines above the table in a CSV file."
    ),
]
ShortRowsOption = Annotated[
    bool, typer.Option("--short-rows", help="The missing cells at the end of a row are empty.")
]
QuotesOption = Annotated[
    bool | None,
    typer.Option(
        "--quotes/--no-quotes",
        help="Whether double quotes enclose cells, as in CSV, or are ordinary characters.",
    ),
]
EscapesOption = Annotated[
    bool,
    typer.Option("--escapes", help="Decode the backslashes and the nulls of a database dump."),
]
ArrayOption = Annotated[
    str,
    typer.Option(metavar="NAME", help="The JSON field with the array of records: data, hits.hits."),
]
EncodingOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        callback=_check_encoding,
        help="The encoding, if it is not Unicode, such as cp1252.",
    ),
]
TypedOption = Annotated[
    bool, typer.Option("--typed", help="Convert strings like `kvorum put`: 5 becomes a number.")
]
RawOption = Annotated[
    bool, typer.Option("--raw", help="Store the bytes of strings instead of JSON.")
]
TtlFieldOption = Annotated[
    str, typer.Option(metavar="NAME", help="The column or field that contains the TTL: 90, 5m.")
]
ExpiryFieldOption = Annotated[
    str,
    typer.Option(
        metavar="NAME",
        help="The column or field that contains the time of expiry: Unix time or ISO 8601.",
    ),
]
PrefixOption = Annotated[
    str, typer.Option(help="A prefix that is added to each key and to the name of each index.")
]
KeepIndexesOption = Annotated[
    bool, typer.Option("--keep-indexes", help="Do not add --prefix to the names of indexes.")
]
CheckOption = Annotated[
    bool,
    typer.Option(
        "--check", help="Only check the records with the store, and count the keys that exist."
    ),
]
KeepExistingOption = Annotated[
    bool, typer.Option("--keep-existing", help="Write only the records whose keys are absent.")
]
ReplaceOption = Annotated[
    bool, typer.Option("--replace", help="Overwrite the records that have the same keys.")
]
NoTtlOption = Annotated[
    bool, typer.Option("--no-ttl", help="The column or field `ttl` of a row is data, and no TTL.")
]
LeasedOption = Annotated[
    Leased | None,
    typer.Option(help="Leave out the keys that have a lease, or store them without it."),
]
TrustIndexesOption = Annotated[
    bool,
    typer.Option(
        "--trust-indexes", help="Assume that no record lacks entries that cannot be computed."
    ),
]
InFlightOption = Annotated[
    int,
    typer.Option(
        metavar="N",
        min=1,
        max=MAX_IN_FLIGHT,
        help=f"The number of concurrent chunks of up to {CHUNK_RECORDS} records.",
    ),
]


def import_(
    file: Annotated[str, typer.Argument(help="The file. `-` reads stdin.")],
    *,
    kind: FormatOption = None,
    key: KeyFieldOption = "",
    keep_key: KeepKeyOption = False,
    prefix: PrefixOption = "",
    keep_indexes: KeepIndexesOption = False,
    replace: ReplaceOption = False,
    keep_existing: KeepExistingOption = False,
    trust_indexes: TrustIndexesOption = False,
    ttl_field: TtlFieldOption = "",
    expiry_field: ExpiryFieldOption = "",
    no_ttl: NoTtlOption = False,
    leased: LeasedOption = None,
    columns: ColumnsOption = "",
    skip_lines: SkipLinesOption = None,
    short_rows: ShortRowsOption = False,
    quotes: QuotesOption = None,
    escapes: EscapesOption = False,
    array: ArrayOption = "",
    encoding: EncodingOption = None,
    typed: TypedOption = False,
    raw: RawOption = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print the records as JSON instead of writing them.")
    ] = False,
    check: CheckOption = False,
    foreign: ForeignOption = False,
    in_flight: InFlightOption = DEFAULT_IN_FLIGHT,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Import records from a file: JSON, CSV, .env, or an export of another store.

    The import is refused if a key has another record in the store, or different records in the
    file. --replace stores the last record of each key. Equal records are no obstacle. They get the
    expiry of the file if it is later.

    The records are checked before the first write: their format, their keys, their partitions,
    their unique indexes and your permissions. A pipe is checked for 10 seconds, and its further
    records are written as they arrive. A quota, an outage or another writer can stop an import
    after some writes. The command then prints their number, and you can repeat it. At the end, it
    lists the fields and rows that it has not imported.

    With --keep-existing, no record of the store changes, also if other programs write at the same
    time. A record whose unique value belongs to another key is reported and left out, and the exit
    status is 1.

    Records of a collection get the entries of the indexes in its catalog. If only a program can
    compute an index, the file must have its entries. A catalog in the file is written only if the
    collection has no catalog and no records.

    The file can be compressed with gzip. The format is detected automatically:

    - json: objects such as `{"key": "user:1", "value": {"name": "ann"}}`, one per line or in an
      array. `kvorum export` and `kvorum list --json` write this format. A record can have "text" or
      "base64" instead of "value". "expires_at" (ISO 8601) or "ttl" (seconds from the import),
      "metadata_base64" and "index_entries" are optional.
    - csv: a table with a header. The column `key` is required. The column `value` contains the
      value, and `ttl` is optional. If there are other columns, all columns except the key are
      stored as one object, and a TTL needs --ttl-field or --expiry-field. Unless the separator is a
      comma, a TTL such as 3.600 is ambiguous and is refused: write 3600 or 3.6s.
    - env: lines such as `NAME=value`
    - object: `{"user:1": {"name": "ann"}, "user:2": {"name": "bob"}}`
    - etcd: the output of `etcdctl get --prefix "" -w json`
    - consul: the output of `consul kv export`
    - cloudflare: the input of `wrangler kv bulk put`, or the output of `wrangler kv bulk get`
    - deno: entries of Deno KV, written with `JSON.stringify`

    Values from CSV files and other stores have no type. JSON objects and arrays are stored as JSON,
    and all other values as strings. --typed and --raw change how strings are stored, including
    strings in JSON files.
    """
    if typed and raw:
        raise typer.BadParameter("give --typed or --raw, not both")
    if bool(ttl_field) + bool(expiry_field) + no_ttl > 1:
        raise typer.BadParameter("give only one of --ttl-field, --expiry-field and --no-ttl")
    if replace and keep_existing:
        raise typer.BadParameter("give --replace or --keep-existing, not both")
    if keep_key and not key:
        raise typer.BadParameter("--keep-key needs --key NAME")
    if dry_run and check:
        raise typer.BadParameter("give --dry-run or --check, not both")
    values = ValueEncoding.TYPED if typed else ValueEncoding.RAW if raw else ValueEncoding.TEXT
    existing = Existing.REPLACE if replace else Existing.KEEP if keep_existing else Existing.REFUSE
    names = [name.strip() for name in columns.split(",")] if columns else ()
    options = Options(
        kind,
        encoding,
        key,
        names,
        prefix,
        values,
        skip_lines,
        ttl_field,
        expiry_field,
        keep_indexes,
        keep_key,
        no_ttl,
        leased,
        may_repeat_fields=replace,
        syntax=Syntax(has_quotes=quotes, has_escapes=escapes, has_short_rows=short_rows),
        array=array,
    )
    if dry_run:
        reader = Reader(open_source(file), options)
        _print_notes(reader, count_repeated(_printed(reader), existing), existing)
        return
    chosen = choose_target(target)
    reader = Reader(open_source(file), options)
    file_bytes = size_of(reader.source)
    with show_progress("importing", file_bytes, is_summary_needed=not check) as progress:
        work = Import(
            reader,
            file_bytes,
            progress,
            in_flight,
            retry_seconds=RETRY_SECONDS if timeout == limits.DEFAULT_TIMEOUT_SECONDS else timeout,
            allows_foreign=foreign,
            is_check=check,
            existing=existing,
            trusts_indexes=trust_indexes,
        )
        try:
            notes = with_store(chosen, namespace, timeout, work.run, create=not check)
        finally:
            if not work.has_begun_reading:
                reader.source.close()
    for note in notes:
        console.hint(note)
    reader.expired += work.expired
    _print_notes(reader, work.repeated, existing)
    if work.refused:
        raise InvalidArgument(
            f"records whose unique values belong to other keys: {work.refused:,}. Change or delete"
            " one record of each pair, and import the file again"
        )


def _printed(reader: Reader) -> Iterator[tuple[object, records.Record]]:
    """Print the records as `export` does, and yield each with its partition."""
    with reader.source:
        for record in reader:
            sys.stdout.buffer.write(records.format_record(record))
            yield record.partition, record
    sys.stdout.buffer.flush()


def _print_notes(reader: Reader, repeated: int, existing: Existing) -> None:
    """Print notes about results that the user may not expect."""
    notes = []
    if reader.format not in (None, Format.JSON):
        each = ": each field is a key" if reader.format is Format.OBJECT else ""
        notes.append(f"the file was read as {reader.format.value}{each}")
    if repeated and existing is Existing.REFUSE:
        notes.append(f"records that the file repeats: {repeated:,}")
    elif repeated:
        which = "first" if existing is Existing.KEEP else "last"
        notes.append(f"repeated keys: {repeated:,} (only the {which} value of each key is kept)")
    if reader.expired:
        notes.append(f"skipped expired records: {reader.expired:,}")
    if reader.padded and reader.format not in (None, Format.JSON):
        notes.append(
            f"keys that begin or end with white space: {reader.padded:,} (it was not removed)"
        )
    if reader.removed_keys and reader.key_field:
        notes.append(
            f"the field {reader.key_field!r} has become the key, and is not in the values"
            f" (records: {reader.removed_keys:,}); give --keep-key if a program needs the field"
        )
    notes += (f"{what}: {count:,}" for what, count in reader.notes.items())
    if reader.format is Format.DENO and not reader.is_array:
        notes.append(
            "the file may be incomplete: nothing marks its end, and JSON.stringify stops at a"
            " BigInt. The program in docs/reference/export-programs.md exports all values"
        )
    if reader.is_partial:
        notes.append("the file contains only a part of the records: export the rest, too")
    for note in notes:
        console.hint(note)


def export(
    prefix: Annotated[
        str, typer.Argument(help="Export only keys with this prefix. This is not a file name.")
    ] = "",
    *,
    output: Annotated[
        str, typer.Option("--output", "-o", metavar="FILE", help="The output file. `-` is stdout.")
    ] = STDOUT,
    force: Annotated[bool, typer.Option("--force", help="Replace the file if it exists.")] = False,
    revision: RevisionOption = None,
    allow_inconsistent: Annotated[
        bool,
        typer.Option(
            "--allow-inconsistent",
            help="Continue with newer data if the revision of the export leaves the history.",
        ),
    ] = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Print all records of one namespace as lines of JSON.

    `kvorum import` restores the same values, metadata and index entries. Revisions and rate limits
    are not exported. A partitioned namespace is exported one partition after the other. The file
    can be imported into any number of partitions, except for records that have the field
    "partition": they depend on the partition that a program has selected for them.

    The output shows one revision of the namespace, or of each partition. If this revision leaves
    the history during the export, the command fails. With --allow-inconsistent and without
    --revision, it continues with newer data, so the output can contain a part of a transaction.
    `kvorum deletions` finds the revision of a deletion.

    "expires_at" is the time at which a record expires, also after an import. With --revision,
    records that have expired since are left out. Leases are not exported: their keys expire when
    the lease would end without a renewal.

    With --output, the file appears when it is complete, and only its owner can read it. The exit
    status is 1 if no key has the prefix and the prefix looks like a file name.
    """
    with _open_sink(output, force=force) as sink, show_progress("exporting") as progress:

        async def work(kv: KV) -> list[str]:
            source = Export(kv, prefix, revision, may_be_torn=allow_inconsistent)
            async for page in source.pages():
                for line in map(records.format_record, page):
                    sink.write(line)
                    progress.bytes += len(line)
                    progress.count()
            sink.flush()
            if source.is_torn:
                console.hint("the export is not from one moment: its revision has left the history")
            notes = await _notes_of_export(kv, is_named=bool(choose_namespace(chosen, namespace)))
            if source.expired:
                notes.append(f"left out records that have expired since: {source.expired:,}")
            elif revision is not None and not progress.records:
                notes.append(
                    f"no key had this prefix at revision {revision}. To undo a deletion, export the"
                    " revision before it"
                )
            return notes

        chosen = choose_target(target)
        notes = with_store(chosen, namespace, timeout, work)
        if prefix and not progress.records and _FILE_NAME.fullmatch(prefix):
            raise InvalidArgument(
                f"no key begins with {prefix!r}; to write all records to a file with this name:"
                f" kvorum export --output {shlex.quote(prefix)}"
            )
    for note in notes:
        console.hint(note)


async def _notes_of_export(kv: KV, *, is_named: bool) -> list[str]:
    """`is_named`: the user has selected the namespace."""
    if is_named:
        # A cache entry whose tag was evicted is invalid only in an evicting namespace.
        note = (
            "the namespace evicts records: import the file only into such a namespace, because a"
            " cache could otherwise return values that were invalidated"
        )
        return [note] if await toolkit.evicts(kv) else []
    others = []
    with suppress(KvorumError):  # The export is complete, also without this note.
        found = (await kv.namespaces.overview()).namespaces  # It needs no leader of `default`.
        others = [one.name for one in found if one.name != kv.namespace_name]
    if not others:
        return []
    names = ", ".join(others[:10]) + ", ..." * (len(others) > 10)
    return [f"other namespaces were left out: {names}. Export each of them with --namespace NAME"]


@contextmanager
def _open_sink(name: str, *, force: bool) -> Iterator[BinaryIO]:
    path = Path(name)
    if name == STDOUT:
        yield sys.stdout.buffer
    elif path.is_fifo() or path.is_char_device() or path.parent in (Path("/dev"), Path("/dev/fd")):
        with path.open("wb") as stream:
            yield stream
    else:
        with part_file.created(path, force=force) as file:
            yield file
