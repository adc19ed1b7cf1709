"""Reads of expiring keys: the calls, their checks, and the mutants for machine/overdue.py.

reads.py makes the calls, and reports to `OnTime` in checkers.py.
"""

from collections.abc import Container, Iterator
from random import Random
from typing import Final

from kvorum_node.machine import Machine, listing, records
from kvorum_node.machine.overdue import Overdue
from kvorum_node.machine.steps import complete
from kvorum_node.machine.tables import Tables
from kvorumpb.v1.command_pb2 import Record, Transaction, TransactionResult
from kvorumpb.v1.kv_pb2 import Call, GetRequest, ListRequest, Reply
from tools.sim.actors.calls import KEYS, LEASES, RANGES
from tools.sim.actors.key_leases import IDS


def draw_reads(random: Random) -> list[Call]:
    """Gets of all keys, because few keys have a lease, and some other reads."""
    gets = [Call(id=id_, get=GetRequest(key=key)) for id_, key in enumerate((*KEYS, *LEASES), 1)]
    return gets + [_draw_read(random, len(gets) + number) for number in range(1, 6)]


def _draw_read(random: Random, call_id: int) -> Call:
    """A read that can depend on an expiry in only one way, so that no other guard covers it."""
    call, key, keys = Call(id=call_id), random.choice((*KEYS, *LEASES)), random.choice(RANGES)
    transaction = call.txn.transaction
    match random.randrange(8):
        case 0:
            call.list.range.CopyFrom(keys)
        case 1:
            call.list.CopyFrom(ListRequest(range=keys, page_size=1, count=True))
        case 2:
            call.list.CopyFrom(ListRequest(range=keys, page_size=1, snapshot=True))
        case 3:
            transaction.checks.add(key=key, exists=True)
            transaction.operations.add().get.key = b"absent"
        case 4:
            transaction.operations.add().get.key = key
        case 5:
            transaction.operations.add().list.range.CopyFrom(keys)
        case 6:
            transaction.operations.add().get_lease.id = random.choice(IDS)
        case _:
            transaction.operations.add().list_leases.SetInParent()
    return call


def used_records(machine: Machine, call: Call, reply: Reply) -> Iterator[Record]:
    """The records that a get or a list returns, counts, or fixes for its further pages."""
    if reply.get.HasField("record"):
        yield reply.get.record
    elif call.list.count or call.list.snapshot:
        whole = ListRequest()
        whole.CopyFrom(call.list)
        whole.page_size = 0
        yield from machine.list(whole).records
    else:
        yield from reply.list.records


def hidden_record(machine: Machine, call: Call, reply: Reply) -> Record | None:
    """The stored record that a get has not returned."""
    if not reply.HasField("get") or reply.get.HasField("record"):
        return None
    stored = machine._tables.data.get(call.get.key)
    return None if stored is None else records.read(call.get.key, stored)


def is_different_at(machine: Machine, transaction: Transaction, log_time_ms: int) -> bool:
    """Whether an empty entry with this log time would change the result of a read."""
    if log_time_ms <= machine.log_time_ms:
        return False
    execution = machine._execution(Tables(machine._engine, machine._space))
    if execution.begin_entry(log_time_ms):
        complete(execution.expire_leases())
    later = complete(execution.transact(transaction))
    return _without_times(later) != _without_times(machine.read(transaction))


def _without_times(result: TransactionResult) -> TransactionResult:
    result.revision = result.log_time_ms = 0
    for one in result.results:
        for lease in (one.get_lease, *one.list_leases.leases):
            if lease.remaining_ms:
                lease.remaining_ms = 0
    return result


_overdue_keys: Final = listing._overdue_keys
_affects_operation: Final = Overdue._affects_operation


def _ignore_the_page(*arguments: object) -> Container[bytes]:
    _overdue_keys(*arguments)  # type: ignore[arg-type]  # they are passed on
    return ()


MUTANTS: Final = (
    (
        "get-an-overdue-record",
        "a get waits if its record has just expired",
        Machine,
        "is_overdue",
        lambda *_: False,
    ),
    (
        "get-with-an-overdue-lease",
        "a get waits if the lease of its record has just expired",
        Machine,
        "is_overdue",
        lambda machine, record, now_ms: machine.log_time_ms < record.expire_time_ms <= now_ms,
    ),
    (
        "list-an-overdue-record",
        "a list waits if a record of its page has just expired",
        listing,
        "_overdue_keys",
        _ignore_the_page,
    ),
    (
        "count-an-overdue-record",
        "a count or a snapshot waits if a record of any page has just expired",
        Overdue,
        "affects_selection",
        lambda *_: False,
    ),
    (
        "check-an-overdue-record",
        "a transaction waits if it checks a record that has just expired",
        Overdue,
        "_affects_check",
        lambda *_: False,
    ),
    (
        "transact-with-an-overdue-record",
        "a transaction waits if it reads a record that has just expired",
        Overdue,
        "_affects_operation",
        lambda overdue, one: (
            "lease" in one.WhichOneof("operation") and _affects_operation(overdue, one)
        ),
    ),
    (
        "describe-an-overdue-lease",
        "a transaction waits if it reads a lease that has just expired",
        Overdue,
        "_affects_operation",
        lambda overdue, one: (
            "lease" not in one.WhichOneof("operation") and _affects_operation(overdue, one)
        ),
    ),
)
