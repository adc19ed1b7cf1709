"""Assigns the calls to the phases of a drill, and formats one row for each phase."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from tools.drill.calls import Call
from tools.drill.worker import FLAG_IS_OFF

INJECTION_SECONDS: Final = 0.1
"""For this time after the beginning of its phase, answers of a lost leader can still arrive."""


@dataclass(slots=True)
class Phase:
    name: str
    began: float
    ended: float
    terms: Sequence[int] = ()
    """How many terms have passed in each group. An election with split votes needs several."""
    loses_leader: bool = False
    calls: list[Call] = field(default_factory=list)
    is_full: bool = False
    """Whether the store may refuse writes."""
    left_behind: dict[str, int] = field(default_factory=dict)
    """The count for each kind of thing that holders.py has given back in this phase."""

    def has_failed(self, call: Call) -> bool:
        return bool(call.error) and not (self.is_full and call.error == "QuotaExceeded")

    def overlap(self, call: Call) -> float:
        """The seconds that the call has spent in this phase. Negative if it was outside."""
        return min(self.ended, call.ended) - max(self.began, call.began)

    def is_wrong(self, call: Call) -> bool:
        """Flags return their default by design if the leader is lost just while they are loaded."""
        was_interrupted = self.loses_leader and call.began < self.began + INJECTION_SECONDS
        return bool(call.wrong) and not (call.wrong == FLAG_IS_OFF and was_interrupted)


def assign(calls: Iterable[Call], phases: Sequence[Phase]) -> None:
    """Give each call to the phase in which it spent most time, or else to the nearest one."""
    for call in calls:
        overlaps = [phase.overlap(call) for phase in phases]
        phases[overlaps.index(max(overlaps))].calls.append(call)


def findings(phases: Sequence[Phase]) -> list[str]:
    """Return a line for each kind of failed call, wrong result and thing that is left behind."""
    counts = Counter(
        f"{phase.name}: {call}: {call.error or call.wrong}"
        for phase in phases
        for call in phase.calls
        if phase.has_failed(call) or phase.is_wrong(call)
    )
    for phase in phases:
        for kind, count in phase.left_behind.items():
            counts[f"{phase.name}: {kind} left behind"] += count
    return [f"{count} x {text}" for text, count in counts.items() if count]


def table(phases: Sequence[Phase]) -> str:
    """Return a table in Markdown."""
    line = (
        "| {:36} | {:>7} | {:>5} | {:>7} | {:>6} | {:>5} | {:>4} | {:>5} | {:>9} | {:49} |".format
    )
    lines = [
        line(
            "phase",
            "seconds",
            "calls",
            "refused",
            "failed",
            "wrong",
            "left",
            "terms",
            "longest s",
            "longest call",
        ),
        line("---", *8 * ["---:"], "---"),
    ]
    for phase in phases:
        longest = max(phase.calls, key=lambda call: call.seconds, default=None)
        lines.append(
            line(
                phase.name,
                round(phase.ended - phase.began),
                len(phase.calls),
                sum(bool(call.error) and not phase.has_failed(call) for call in phase.calls),
                sum(map(phase.has_failed, phase.calls)),
                sum(map(phase.is_wrong, phase.calls)),
                sum(phase.left_behind.values()) if phase.left_behind else "",
                "/".join(map(str, phase.terms)),
                *((f"{longest.seconds:.2f}", str(longest)) if longest else ("", "")),
            )
        )
    return "\n".join(lines)
