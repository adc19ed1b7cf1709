"""Removes guards from the node and the client, one at a time. The simulator must notice each.

    python -m tools.sim.mutants              all mutants, each until a seed finds it
    python -m tools.sim.mutants NAME ...     only these

A mutant replaces one function in this process. The simulator can find it through any
rule: a missing guard of the log can appear as a lost write, or as a node that cannot start.
The seed in known_seeds.py is tried first, and then the seeds from 0 whose runs suit the mutant.
Runs with programs are used only if the mutant needs them, so that a change of the client does not
outdate the seeds for the node.
"""

import argparse
import asyncio
import logging
import re
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import chain, count, islice
from typing import Any, Final

from kvorum.patterns.shared.leases import Lease
from kvorum_node.group.driver import Driver
from kvorum_node.group.feature_level import FeatureLevel
from kvorum_node.group.group import Group
from kvorum_node.group.log_clock import LogClock
from kvorum_node.group.log_limits import Cut
from kvorum_node.group.read_queue import ReadQueue
from kvorum_node.group.snapshots.stream import Header
from kvorum_node.group.snapshots.transfer import Snapshots
from kvorum_node.group.submissions import fail
from kvorum_node.machine import Machine
from kvorum_node.machine.clients import Clients
from kvorum_node.machine.transactions import commit
from kvorum_node.machine.transactions.execution import Execution
from kvorum_node.raft import candidate, follower, leader, membership
from kvorum_node.raft.core import HANDLERS
from kvorum_node.raft.log import RaftLog
from kvorum_node.raft.types import HardState
from kvorum_node.requests.reads import Reads
from kvorum_node.storage.engine import Batch
from kvorum_node.storage.raft_log import RaftLogStore
from kvorum_node.watches import hub
from kvorum_node.watches.hub import WatchHub
from kvorum_node.watches.watch import Watch
from tools.sim.actors import key_leases, near_cache, revisions, streams
from tools.sim.checks import expiry
from tools.sim.guards import (
    without_client_guards,
    without_core_guards,
    without_file_guards,
    without_guards,
    without_read_guards,
    without_sync_guards,
    without_transfer_guards,
)
from tools.sim.known_seeds import EVENTS, KNOWN_SEEDS
from tools.sim.long_transfers import LongTransfers
from tools.sim.namespaces import guards
from tools.sim.plan import Plan
from tools.sim.simulation import Simulation, Violation
from tools.sim.without_checkpoints import WithoutCheckpoints
from tools.sim.workload import PATTERNS, kind_of_programs

MOST_SEEDS: Final = 2000

_MISFIT: Final = re.compile(r"\b(TypeError|AttributeError|NameError)\b")
"""Errors that occur if the node has changed and the mutant has not. They do not prove anything."""


@dataclass(frozen=True, slots=True)
class Mutant:
    name: str
    guard: str
    """The description of the removed guard."""
    owner: object
    attribute: str
    replacement: object
    needs_namespaces: bool = False
    programs: tuple[str | None, ...] = (None,)
    """The kinds of programs whose runs are searched."""
    simulation: type[Simulation] = Simulation

    def seeds(self, number: int) -> list[int]:
        """The known seed, and then the first seeds whose runs can find the mutant."""
        known = [KNOWN_SEEDS[self.name]] if self.name in KNOWN_SEEDS else []
        fitting = (s for s in count() if self._suits(Plan(s, 0)))
        return list(islice(chain(known, (s for s in fitting if s not in known)), number))

    def _suits(self, plan: Plan) -> bool:
        if plan.has_namespaces or self.needs_namespaces:
            return plan.has_namespaces and self.needs_namespaces
        return kind_of_programs(plan.random("programs")) in self.programs

    @contextmanager
    def applied(self) -> Iterator[None]:
        before = vars(self.owner)[self.attribute]
        handled = [key for key, handler in HANDLERS.items() if handler is before]
        self._set(self.replacement, handled)
        try:
            yield
        finally:
            self._set(before, handled)

    def _set(self, function: Any, handled: Sequence[tuple[type, type]]) -> None:
        setattr(self.owner, self.attribute, function)
        HANDLERS.update(dict.fromkeys(handled, function))


# The driver and the group.


def _forget_the_vote(store: RaftLogStore, batch: Batch, hard_state: HardState) -> None:
    _save_hard_state(store, batch, replace(hard_state, vote=None))


_save_hard_state = RaftLogStore.save_hard_state


async def _cut_before_the_flush(driver: Driver, cut: Cut) -> None:
    batch = Batch()
    cut.group.log.cut(batch, cut.through)
    driver._storage.log.write(batch)
    await asyncio.sleep(0)


async def _stage_without_a_sync(
    snapshots: Snapshots, group: Group, header: Header, chunks: Any
) -> None:
    staging = group.machine.stage_snapshot()
    del snapshots
    async for chunk in chunks:
        staging.write(chunk)
    staging.finish(header.last.index)


def _refuse_what_is_in_doubt(group: Group, why: str) -> None:
    del why
    proposals, group._proposals = group._proposals, {}
    for proposal in proposals.values():
        fail(proposal.submissions, group.not_leader)


def _answer_before_it_is_applied(reads: ReadQueue, confirmed: Sequence[Any]) -> None:
    for state in confirmed:
        for request in state.requests:
            for read in reads._requested.pop(request, ()):
                if not read.future.done():
                    read.future.set_result(0)


def _always(*arguments: object) -> bool:
    del arguments
    return True


MUTANTS: Final = (
    *(Mutant(*guard) for guard in without_file_guards.GUARDS),
    *(Mutant(*guard) for guard in without_read_guards.GUARDS),
    *(Mutant(*guard) for guard in without_sync_guards.GUARDS),
    *(Mutant(*guard) for guard in expiry.MUTANTS),
    Mutant(
        "commit-by-counting",
        "an entry of an older term is committed only by one of the leader's own",
        leader,
        "advance_commit",
        without_core_guards.commit_by_counting,
    ),
    Mutant(
        "commit-without-own-sync",
        "a leader commits only what it has synced",
        leader,
        "advance_commit",
        without_core_guards.commit_without_own_sync,
    ),
    Mutant(
        "always-truncate",
        "entries are truncated at a conflict only",
        RaftLog,
        "append_missing",
        without_core_guards.always_truncate,
    ),
    Mutant(
        "any-log-wins",
        "votes go to logs that are up to date",
        RaftLog,
        "is_up_to_date",
        _always,
    ),
    Mutant(
        "vote-twice",
        "one vote a term",
        candidate,
        "answer_request",
        without_core_guards.vote_for_anybody,
    ),
    Mutant(
        "mix-votes-and-pre-votes",
        "late votes and pre-votes are counted separately",
        candidate,
        "_next_candidate",
        without_core_guards.mix_votes_and_pre_votes,
    ),
    Mutant(
        "keep-votes-for-the-next-term",
        "a vote counts only in its own term",
        candidate,
        "_next_candidate",
        without_core_guards.keep_votes_for_the_next_term,
    ),
    Mutant(
        "resume-an-ended-election",
        "late votes count only for a member that has remained a candidate",
        candidate,
        "_next_candidate",
        without_core_guards.resume_an_ended_election,
    ),
    Mutant(
        "forget-the-vote",
        "the vote is on the disk",
        RaftLogStore,
        "save_hard_state",
        _forget_the_vote,
    ),
    Mutant(
        "read-unconfirmed",
        "a read waits until a majority has confirmed the leader",
        leader,
        "_confirm_reads",
        without_core_guards.read_at_once,
    ),
    Mutant(
        "established-at-once",
        "reads and changes of members wait for an entry of the leader's own term",
        leader,
        "become_leader",
        without_core_guards.lead_established,
    ),
    Mutant(
        "read-before-it-is-applied",
        "a read waits until the state has reached its index",
        ReadQueue,
        "answer",
        _answer_before_it_is_applied,
    ),
    Mutant(
        "commit-by-half-of-joint",
        "a joint commit needs both halves",
        leader,
        "reached_by_quorum",
        without_core_guards.reached_by_voters_alone,
    ),
    Mutant(
        "elected-by-half-of-joint",
        "a joint election needs both halves",
        candidate,
        "vote_result",
        without_core_guards.elected_by_voters_alone,
    ),
    Mutant(
        "learners-count",
        "learners do not count",
        leader,
        "reached_by_quorum",
        without_core_guards.reached_by_learners_too,
    ),
    Mutant(
        "change-before-the-last-one",
        "one change of members at a time",
        membership,
        "plan",
        without_core_guards.plan_whatever_is_under_way,
    ),
    Mutant(
        "leave-at-once",
        "a joint configuration is left when it is committed",
        membership,
        "complete",
        without_core_guards.complete_at_once,
    ),
    Mutant(
        "install-what-is-older",
        "a snapshot older than the state is ignored",
        follower,
        "on_install_snapshot",
        without_core_guards.install_whatever_comes,
    ),
    Mutant(
        "heartbeat-commits-all",
        "a heartbeat commits what the follower is known to have",
        leader,
        "heartbeats",
        without_core_guards.heartbeats_commit_all,
    ),
    Mutant(
        "append-commits-all",
        "an append commits only entries that it has compared with those of the leader",
        follower,
        "on_append_entries",
        without_core_guards.append_commits_all,
    ),
    Mutant(
        "keep-truncated-configurations",
        "a configuration that is truncated holds no longer",
        RaftLog,
        "append",
        without_core_guards.keep_truncated_configurations,
    ),
    Mutant(
        "cut-before-the-flush",
        "the log is cut after the state is synced",
        Driver,
        "_cut_log",
        _cut_before_the_flush,
    ),
    Mutant(
        "stage-without-a-sync",
        "a snapshot is synced before the core hears of it",
        Snapshots,
        "_stage_rows",
        _stage_without_a_sync,
        simulation=WithoutCheckpoints,
    ),
    Mutant(
        "refuse-what-is-in-doubt",
        "a write that may be committed yet is not called refused",
        Group,
        "_fail_proposals_as_unknown",
        _refuse_what_is_in_doubt,
    ),
    Mutant(
        "apply-a-retry",
        "a write that comes again is not run again",
        Clients,
        "recall",
        without_guards.recall_nothing,
    ),
    Mutant(
        "run-what-was-acknowledged",
        "a late copy of a write is refused for ever",
        Clients,
        "recall",
        without_guards.run_what_was_acknowledged,
    ),
    Mutant(
        "install-without-clients",
        "a snapshot brings what clients were answered",
        Machine,
        "install",
        without_guards.install_without_clients,
    ),
    Mutant(
        "sweep-what-the-proposer-has-seen",
        "what has expired is decided by the log time of the sweep",
        Execution,
        "_sweep",
        without_guards.sweep_what_the_proposer_has_seen,
    ),
    Mutant(
        "keep-the-first-expiry",
        "a record expires when it was last said to",
        commit,
        "_schedule",
        without_guards.keep_the_first_expiry,
    ),
    Mutant(
        "lead-by-the-wall-clock",
        "who takes over goes on with the time of the leader before",
        LogClock,
        "now_ms",
        without_guards.lead_by_the_wall_clock,
    ),
    Mutant(
        "answer-before-the-time",
        "a read that finds something expired waits for the time in the log",
        Machine,
        "has_expiring",
        without_guards.never,
    ),
    Mutant(
        "hide-by-the-own-clock",
        "only log time hides a record",
        Reads,
        "_get",
        without_guards.hide_by_the_own_clock,
    ),
    Mutant(
        "compact-one-more",
        "the oldest revision can be read, and what follows it watched",
        Execution,
        "_compact",
        without_guards.compact_one_more,
    ),
    Mutant(
        "skip-what-a-snapshot-brings",
        "watches are led through what a snapshot has brought",
        WatchHub,
        "_skip_all",
        without_guards.skip_nothing,
    ),
    Mutant(
        "tell-in-pieces",
        "a part of a revision is told as such",
        hub,
        "add_changes",
        without_guards.tell_in_pieces,
    ),
    Mutant(
        "catch-up-from-the-newest",
        "a watch goes on where it was on another node",
        WatchHub,
        "_start",
        without_guards.catch_up_from_the_newest,
    ),
    Mutant(
        "drop-what-has-no-room",
        "a watch that may note no more is led through history",
        Watch,
        "note",
        without_guards.note_but_the_last,
    ),
    Mutant(
        "write-without-the-lease",
        "a holder of a lock, a leader and a worker write only as long as they have their lease",
        Lease,
        "check",
        lambda *_: None,
        programs=PATTERNS,
    ),
    Mutant(
        "raise-without-the-silent",
        "the feature level is raised only if every member supports it, reachable or not",
        FeatureLevel,
        "_members",
        without_guards.ask_only_members_that_answer,
    ),
    Mutant(
        "admit-old-nodes",
        "a node below the feature level cannot join",
        FeatureLevel,
        "admit",
        lambda *_: None,
    ),
    *(Mutant(*guard) for guard in (*key_leases.MUTANTS, *revisions.MUTANTS, *streams.MUTANTS)),
    *(Mutant(*guard, programs=("near",)) for guard in near_cache.MUTANTS),
    *(Mutant(*guard, programs=("writes",)) for guard in without_client_guards.GUARDS),
    *(replace(Mutant(*guard), needs_namespaces=True) for guard in guards.GUARDS),
    *(
        replace(Mutant(*guard), needs_namespaces=True, simulation=LongTransfers)
        for guard in without_transfer_guards.GUARDS
    ),
)


def seeds_until_found(mutant: Mutant, seeds: Sequence[int], *, events: int) -> Violation | None:
    """The violation of the first run that has found the mutant. None if no run has found it."""
    with mutant.applied():
        for seed in seeds:
            try:
                mutant.simulation(Plan(seed, events)).run()
            except Violation as violation:
                if _MISFIT.search(violation.what):
                    raise AssertionError(f"{mutant.name} does not fit: {violation}") from violation
                return violation
    return None


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.sim.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", help="of mutants; all if none is given")
    parser.add_argument("--seeds", type=int, default=MOST_SEEDS, help="at most, for each")
    parser.add_argument("--events", type=int, default=EVENTS)
    options = parser.parse_args(arguments)
    logging.getLogger("kvorum").setLevel(logging.CRITICAL)
    logging.getLogger("asyncio").setLevel(logging.CRITICAL)
    survivors = 0
    for mutant in MUTANTS:
        if options.names and mutant.name not in options.names:
            continue
        began = time.monotonic()
        found = seeds_until_found(mutant, mutant.seeds(options.seeds), events=options.events)
        seconds = time.monotonic() - began
        survivors += found is None
        how = "SURVIVES" if found is None else f"seed {found.plan.seed:5}  {_line(found.what)}"
        print(f"{mutant.name:32} {seconds:5.0f} s  {how}", flush=True)
    return 1 if survivors else 0


def _line(text: str) -> str:
    return " ".join(text.split())[:110]


if __name__ == "__main__":
    sys.exit(main())
