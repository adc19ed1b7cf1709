"""The guards of turns that continue during a sync, and their replacements for mutants.py."""

from dataclasses import replace
from typing import Final

from kvorum_node.group.driver import Driver
from kvorum_node.raft.core import Raft
from kvorum_node.raft.effects import LogWrite
from kvorum_node.raft.log import RaftLog
from kvorum_node.raft.messages import Message
from kvorum_node.raft.types import Entry

_write: Final = Driver._write
_promise: Final = Driver._promise
_finish: Final = Driver._finish
_take_messages: Final = Raft.take_messages
_take_write: Final = Raft.take_write
_synced: Final = Raft.synced
_stable: Final = RaftLog.stable


def _promise_before_the_sync(driver: Driver) -> None:
    _write(driver)
    for group, write in driver._syncing.items():
        driver._send(group.id, write.promises)


def _promise_with_an_earlier_sync(driver: Driver) -> None:
    for group in driver._syncing:
        driver._send(group.id, group.raft._promises)
    _promise(driver)


def _promise_during_the_sync(raft: Raft) -> tuple[Message, ...]:
    is_written = raft.log._handed_out == len(raft.log._unstable)
    return (*_take_messages(raft), *(raft._promises if is_written else ()))


def _trust_the_written_term(raft: Raft) -> LogWrite:
    raft._stable_vote = (raft.term, raft.vote)
    return _take_write(raft)


def _sync_covers_a_later_vote(raft: Raft, write: LogWrite) -> None:
    _synced(raft, replace(write, hard_state=raft.hard_state))


def _sync_covers_later_entries(log: RaftLog, _: Entry) -> None:
    _stable(log, log._unstable[-1])


def _sync_covers_replaced_entries(log: RaftLog, through: Entry) -> None:
    _stable(log, next((e for e in log._unstable if e.index == through.index), through))


def _report_the_snapshot_early(driver: Driver, active: list) -> None:
    while driver._delivered:
        driver._delivered.popitem()[0].set_result(True)
    _finish(driver, active)


GUARDS: Final = (
    (
        "promise-before-the-sync",
        "promises wait for the sync",
        Driver,
        "_write",
        _promise_before_the_sync,
    ),
    (
        "promise-with-an-earlier-sync",
        "a sync releases only the promises that were taken with its write",
        Driver,
        "_promise",
        _promise_with_an_earlier_sync,
    ),
    (
        "promise-during-the-sync",
        "a promise that needs no new write waits for the running sync",
        Raft,
        "take_messages",
        _promise_during_the_sync,
    ),
    (
        "send-before-the-term-is-synced",
        "a group pauses until its term and its vote are on disk",
        Raft,
        "take_write",
        _trust_the_written_term,
    ),
    (
        "run-before-the-snapshot-is-synced",
        "a group pauses until its snapshot is installed",
        RaftLog,
        "is_installing",
        property(lambda log: log.has_snapshot),
    ),
    (
        "report-the-snapshot-early",
        "a staged snapshot is kept while its group pauses",
        Driver,
        "_finish",
        _report_the_snapshot_early,
    ),
    (
        "sync-covers-a-later-vote",
        "a term or a vote that arrives during a sync needs the next one",
        Raft,
        "synced",
        _sync_covers_a_later_vote,
    ),
    (
        "sync-covers-later-entries",
        "entries that arrive during a sync need the next one",
        RaftLog,
        "stable",
        _sync_covers_later_entries,
    ),
    (
        "sync-covers-replaced-entries",
        "entries that replace others during their sync need the next one",
        RaftLog,
        "stable",
        _sync_covers_replaced_entries,
    ),
    (
        "apply-before-the-sync",
        "a node applies only entries that are on its own disk",
        RaftLog,
        "applicable",
        property(lambda log: log.committed),
    ),
    (
        "lead-with-a-hanging-disk",
        "all groups pause when a sync has lasted for an election timeout",
        Driver,
        "_pauses",
        lambda _, group: group.raft.waits_for_disk,
    ),
)
"""The arguments of Mutant."""
