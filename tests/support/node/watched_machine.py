"""A `WatchHub` on a real state machine, and functions that change the records."""

from collections.abc import Callable, Sequence
from typing import Any

from kvorum_node.machine import FORMAT, Applied, ContentHasher, Machine, Transition
from kvorum_node.raft.types import Entry, EntryKind, GroupId, Index, Term
from kvorum_node.watches import WatchHub
from kvorumpb.v1.command_pb2 import (
    Command,
    CommandBatch,
    Compaction,
    Operation,
    PutOperation,
    TransactionResult,
)
from tools.support.commands import transaction

GROUP = GroupId(1)


class Vouching:
    """The state of the node that the hub sees: whether it hears a leader, and reported failures."""

    def __init__(self) -> None:
        self.hears_leader = True
        self.failures: list[Exception] = []


def on_applied(machine: Machine, listener: Callable[[Applied], object]) -> None:
    """Call the listener with the effects of each further run, like a group."""
    apply_run = machine.apply_run

    def apply_and_report(*arguments: Any) -> Applied | None:
        applied = apply_run(*arguments)
        if applied is not None:
            listener(applied)
        return applied

    machine.apply_run = apply_and_report


def on_transitions(machine: Machine, listener: Callable[[Sequence[Transition]], object]) -> None:
    """Call the listener as a replica calls `WatchHub.observe`."""
    install = machine.install

    def install_and_report(applied: Index) -> None:
        install(applied)
        listener(())

    machine.install = install_and_report
    on_applied(machine, lambda applied: applied.transitions and listener(applied.transitions))


def on_hash(machine: Machine, listener: Callable[[ContentHasher], object]) -> None:
    """Call the listener with a hasher after each run that asks for a hash."""
    on_applied(machine, lambda applied: applied.must_hash and listener(machine.content_hash()))


def hub_of(machine: Machine, node: Vouching | None = None) -> WatchHub:
    node = node or Vouching()
    hub = WatchHub(machine, connected=lambda: node.hears_leader, fail=node.failures.append)
    on_transitions(machine, hub.observe)
    on_applied(machine, lambda _: hub.observe_compaction())
    return hub


def command(machine: Machine, *commands: Command, log_time_ms: int = 0) -> list[TransactionResult]:
    batch = CommandBatch(format=FORMAT, log_time_ms=log_time_ms, commands=commands)
    entry = Entry(
        Index(machine.applied + 1), Term(1), EntryKind.COMMANDS, batch.SerializeToString()
    )
    [results] = machine.apply([entry])
    return results


def write(machine: Machine, *operations: Operation, log_time_ms: int = 0) -> int:
    """Apply one transaction, and return its revision."""
    one = Command(transaction=transaction(*operations))
    return command(machine, one, log_time_ms=log_time_ms)[0].revision


def put_for(key: bytes, value: bytes, ttl_ms: int) -> Operation:
    return Operation(put=PutOperation(key=key, value=value, ttl_ms=ttl_ms))


def compact(machine: Machine, revision: int, limit: int = 1_000_000) -> None:
    command(machine, Command(compaction=Compaction(revision=revision, limit=limit)))
