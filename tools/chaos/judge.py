"""Checks the records of a run: linearizability, durability, exactly-once writes, expiry, watches.

Rule of this file: a run without results proves nothing. It fails if there was no successful call or
no fault, or if a check could not be completed.
"""

import bisect
import itertools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from tools.chaos.client import LEDGER
from tools.chaos.leases import LeaseCall, LeaseFigures, look_into_leases
from tools.chaos.near_cache import NearFigures, NearRead, look_into_near_reads
from tools.chaos.watches import LATE, Told, WatchFigures, last_reads, look_into_watches
from tools.linearizability.histories import CallOutcome, Record, operations
from tools.linearizability.kvorum_model import (
    Add,
    Get,
    Kvorum,
    Put,
    revisions_out_of_order,
)
from tools.linearizability.search import MAX_STEPS, Outcome, Verdict, check
from tools.support.ledger import Ledger

SHOWN: Final = 5
"""The maximum number of examples in a finding."""


@dataclass(frozen=True, slots=True)
class Event:
    """One fault. The times are in seconds, on the clock of the histories."""

    fault: str
    what: str
    struck: float
    repaired: float
    recovered: float
    """The time of the first successful write after the repair."""


@dataclass(frozen=True, slots=True)
class Content:
    """The data of a node at the end."""

    revision: int
    hash: str


@dataclass(frozen=True, slots=True)
class Evidence:
    """All records of a run."""

    records: Sequence[Record]
    events: Sequence[Event]
    ledger: Mapping[str, object]
    """All keys of the ledger that exist at the end."""
    contents: Mapping[str, Content]
    leases: Sequence[LeaseCall]
    watches: Mapping[str, Sequence[Told]]
    """The revisions that each watch has reported, by the name of the watch."""
    accidents: Sequence[str]
    """Unexpected events: nodes that ended by themselves, and timeouts."""
    near_reads: Sequence[NearRead] | None = None
    """None if no process has used a near cache."""


@dataclass(frozen=True, slots=True)
class Counters:
    """The number of counters, and of the adds to them."""

    counters: int
    acknowledged: int
    in_doubt: int
    """Adds with an unknown outcome. They may have been applied or not."""


@dataclass(frozen=True, slots=True)
class Judgement:
    findings: Sequence[str]
    """Descriptions of all errors. Empty if the run has passed."""
    verdict: Verdict
    calls: Mapping[str, int]
    """The number of calls by outcome."""
    errors: Mapping[str, int]
    """The number of errors by class."""
    acknowledged_writes: int
    """The number of acknowledged writes to the ledger."""
    lost_writes: int
    counters: Counters
    leases: LeaseFigures
    watches: WatchFigures
    stalls: Mapping[str, Stall] = field(default_factory=dict)
    """By the name of the fault."""
    near_cache: NearFigures = field(default_factory=NearFigures)

    @property
    def passed(self) -> bool:
        return not self.findings


@dataclass(frozen=True, slots=True)
class Stall:
    """How often a fault was injected, and the longest time without an acknowledged write."""

    times: int
    longest_fault_seconds: float
    longest_seconds: float
    longest_after_repair_seconds: float


def judge(evidence: Evidence, *, max_steps: int = MAX_STEPS) -> Judgement:
    """Check everything. `max_steps` has the same meaning as for `check`."""
    findings = [*evidence.accidents]
    calls: list[Record | LeaseCall] = [*evidence.records, *evidence.leases]
    outcomes = Counter(call.outcome.value for call in calls)
    errors = Counter(call.error.partition(":")[0] for call in calls if call.error)
    if not outcomes[CallOutcome.RETURNED.value]:
        findings.append("no call returned: the run shows nothing")
    if not evidence.events:
        findings.append("no fault struck: the run shows nothing")
    history = operations(evidence.records)
    verdict = check(history, Kvorum(), max_steps=max_steps)
    if verdict.outcome is not Outcome.LINEARIZABLE:
        findings.append(f"the history is not shown to be linearizable: {verdict.explanation}")
    if out_of_order := revisions_out_of_order(history):
        findings.append(f"revisions contradict time: {out_of_order}")
    acknowledged, lost = _look_into_ledger(evidence, findings)
    counters = _look_into_counters(evidence, findings)
    leases, wrong_leases = look_into_leases(evidence.leases)
    watches, wrong_watches = look_into_watches(evidence.watches, evidence.records, evidence.leases)
    findings += [*wrong_leases, *wrong_watches]
    near_cache = NearFigures()
    # A missing history is a finding already. Without it, each read of a value would seem wrong.
    if evidence.near_reads is not None and (history_told := evidence.watches.get(LATE)):
        near_cache, wrong = look_into_near_reads(
            evidence.near_reads, history_told, evidence.records
        )
        findings += wrong
    if not evidence.contents:
        findings.append("the nodes were not compared")
    elif len(set(evidence.contents.values())) > 1:
        findings.append(f"the nodes hold different data: {dict(evidence.contents)}")
    return Judgement(
        findings=findings,
        verdict=verdict,
        calls=outcomes,
        errors=errors,
        acknowledged_writes=acknowledged,
        lost_writes=lost,
        counters=counters,
        leases=leases,
        watches=watches,
        stalls=_stalls(evidence),
        near_cache=near_cache,
    )


def _look_into_ledger(evidence: Evidence, findings: list[str]) -> tuple[int, int]:
    """Check that no acknowledged write to the ledger is lost. Returns the numbers of both."""
    by_outcome: dict[CallOutcome, dict[str, object]] = {outcome: {} for outcome in CallOutcome}
    for record in evidence.records:
        for step in record.operation.request.operations:
            if isinstance(step, Put) and step.key.startswith(LEDGER):
                by_outcome[record.outcome][step.key] = step.value
    acknowledged = by_outcome[CallOutcome.RETURNED]
    ledger = Ledger(acknowledged, by_outcome[CallOutcome.UNKNOWN], by_outcome[CallOutcome.FAILED])
    findings += ledger.findings(evidence.ledger)
    if not acknowledged:
        findings.append("no write to the ledger was acknowledged: the run shows nothing")
    return len(acknowledged), len(ledger.lost(evidence.ledger))


def _look_into_counters(evidence: Evidence, findings: list[str]) -> Counters:
    """Check that each counter has the sum of the acknowledged adds.

    Adds with an unknown outcome may be included.
    """
    sums: dict[CallOutcome, Counter[str]] = {outcome: Counter() for outcome in CallOutcome}
    adds: Counter[CallOutcome] = Counter()
    for record in evidence.records:
        for step in record.operation.request.operations:
            if isinstance(step, Add):
                sums[record.outcome][step.key] += step.amount
                adds[record.outcome] += 1
    counters = sums[CallOutcome.RETURNED].keys() | sums[CallOutcome.UNKNOWN].keys()
    found = {key: 0 if seen is None else seen.value for key, seen in last_reads(evidence.records)}
    wrong = []
    for key in sorted(counters):
        least = sums[CallOutcome.RETURNED][key]
        most = least + sums[CallOutcome.UNKNOWN][key]
        value = found.get(key)
        if not isinstance(value, int) or not least <= value <= most:
            expected = str(least) if least == most else f"from {least} to {most}"
            wrong.append(f"{key} is {value}, and has to be {expected}")
    if wrong:
        findings.append(f"{len(wrong)} counters are wrong: {'; '.join(wrong[:SHOWN])}")
    if not adds[CallOutcome.RETURNED]:
        findings.append("no add was acknowledged: the run shows nothing")
    return Counters(len(counters), adds[CallOutcome.RETURNED], adds[CallOutcome.UNKNOWN])


def _stalls(evidence: Evidence) -> dict[str, Stall]:
    """The longest time without an acknowledged write, from each fault until the recovery."""
    answers = sorted(_acknowledgements(evidence.records))
    found: dict[str, list[tuple[float, float, float]]] = {}
    for event in evidence.events:
        found.setdefault(event.fault, []).append(
            (
                event.repaired - event.struck,
                longest_gap(answers, event.struck, event.recovered),
                longest_gap(answers, event.repaired, event.recovered),
            )
        )
    return {
        fault: Stall(len(times), *(max(column) for column in zip(*times, strict=True)))
        for fault, times in sorted(found.items())
    }


def _acknowledgements(records: Iterable[Record]) -> Iterable[float]:
    for record in records:
        steps = record.operation.request.operations
        if record.outcome is CallOutcome.RETURNED and not all(isinstance(s, Get) for s in steps):
            yield record.operation.returned


def longest_gap(instants: Sequence[float], start: float, end: float) -> float:
    """The longest time between two of the sorted instants, after the start.

    This includes the time from the start to the first instant, and the gap in which the end is.
    """
    first = bisect.bisect_left(instants, start)
    last = bisect.bisect_left(instants, end)
    within = [start, *instants[first : last + 1]]
    if last >= len(instants):
        within.append(max(end, within[-1]))
    return max((after - before for before, after in itertools.pairwise(within)), default=0.0)
