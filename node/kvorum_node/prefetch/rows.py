"""The rows that a call or an entry is going to read, as far as they are known before it runs.

Ranges of several keys are left out, because rocksdict holds the GIL during a scan.
"""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import filterfalse, islice
from typing import NamedTuple

from kvorum._base.protocol.operations import KINDS
from kvorum_node.machine import Machine, records
from kvorum_node.machine.commands import decode_batch
from kvorum_node.machine.tables import Tables
from kvorum_node.machine.transactions.streams import STATE
from kvorum_node.raft.types import Entry, EntryKind
from kvorum_node.storage import layout
from kvorum_node.storage.engine import RowKey
from kvorum_node.storage.layout import ExpiryKind
from kvorumpb.v1.command_pb2 import Transaction
from kvorumpb.v1.kv_pb2 import GetRequest, ListRequest, TxnRequest


class Row(NamedTuple):
    key: RowKey
    find_value: Callable[[bytes], RowKey | None] | None = None
    """For a record whose value is needed. It gets the stored record, and returns the row of the
    value if that is stored separately."""


def rows_of_read(machine: Machine, request: GetRequest | ListRequest | TxnRequest) -> Iterator[Row]:
    """Raises KvorumError if the read is going to fail."""
    tables = machine.tables
    if isinstance(request, GetRequest):
        yield _record(tables, request.key, with_value=True)
    elif isinstance(request, TxnRequest):
        yield from _of_transaction(tables, request.transaction)
    elif request.HasField("index"):
        for key in machine.keys_of_index_page(request):
            yield _record(tables, key, with_value=not request.keys_only)
    elif lists_one_key(request):
        yield _record(tables, request.range.start, with_value=not request.keys_only)


def lists_one_key(request: ListRequest) -> bool:
    """Clients send such a list for `exists` and `ttl`."""
    span = request.range
    return span.end == span.start + b"\0"


def rows_of_entry(tables: Tables, entry: Entry, swept: set[bytes]) -> Iterator[Row]:
    """Separate values are left out, because they would queue behind those of reads.

    `swept` has the expiry keys that earlier entries are going to delete, and gets further ones.

    Raises KvorumError if the entry cannot be applied.
    """
    if entry.kind is not EntryKind.COMMANDS:
        return
    batch = decode_batch(entry)
    for command in batch.commands[:]:
        if command.HasField("sweep"):
            expired = tables.expiry.rows(end_ms=batch.log_time_ms + 1)
            for stored in islice(filterfalse(swept.__contains__, expired), command.sweep.limit):
                swept.add(stored)
                _, kind, key = layout.split_expiry_key(stored)
                table = tables.data if kind is ExpiryKind.RECORD else tables.limits
                yield Row(table.row_key(key))
        else:
            yield from (Row(row.key) for row in _of_transaction(tables, command.transaction))


def _of_transaction(tables: Tables, transaction: Transaction) -> Iterator[Row]:
    for check in transaction.checks[:]:
        if check.key:
            yield _record(tables, check.key, with_value=check.HasField("value"))
    for operation in transaction.operations[:] + transaction.otherwise[:]:
        name = operation.WhichOneof("operation")
        if name is not None and KINDS[name].scope == "key":
            yield _record(tables, getattr(operation, name).key, with_value=name == "get")
        if name == "put":
            for entry in operation.put.index_entries[:]:
                if entry.unique:
                    yield Row(tables.index.row_key(layout.unique_key(entry.index, entry.value)))
        elif name == "append":
            yield _record(tables, operation.append.prefix + STATE, with_value=False)
        elif name == "rate_limit":
            for limit in operation.rate_limit.limits[:]:
                yield Row(tables.limits.row_key(limit.key))


def _record(tables: Tables, key: bytes, *, with_value: bool) -> Row:
    return Row(tables.data.row_key(key), partial(_find_value, tables, key) if with_value else None)


def _find_value(tables: Tables, key: bytes, stored: bytes) -> RowKey | None:
    record = records.parse(key, stored)
    if not record.value_apart:
        return None
    return tables.values.row_key(layout.version_key(key, record.revision))
