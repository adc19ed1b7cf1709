"""Records the calls to keys with a TTL, and checks them with the clock of the clients.

    put, touch      the key expires `ttl` seconds after the call took effect
    get             says whether the key has expired
    ttl             says in how many seconds the key expires

All clients use the same monotonic clock. Each answer limits the time at which the key expires, and
so does each write that may have been the last one before the answer. The answer is correct if it
agrees with one of these writes, within EARLY_SECONDS and LATE_SECONDS. The clocks of the nodes are
not used.

One rule has no tolerance: after any client has seen that a key is absent, only a put can bring the
key back. The nodes may be wrong about the time, but must agree with each other.

Reasons for the tolerance (node/kvorum_node/group/log_clock.py):

- A leader whose wall clock is wrong adjusts log time by up to 1/2000 of the time that passes.
- A new leader continues from the log time in the messages of the old one, and does not know how
  long the fastest of them took. This is a long time only if the old leader has led for a moment,
  while packets were lost or the new leader was suspended.
- After a restart of all nodes, log time continues from stored clocks, which can be wrong by 100 ms.
"""

import json
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from enum import Enum
from pathlib import Path
from typing import Any, Final, Literal

from kvorum import KV
from kvorum.errors import KvorumError
from tools.linearizability.histories import CallOutcome

LEASES: Final = "t"
"""The beginning of the keys."""
EARLY_SECONDS: Final = 0.5
LATE_SECONDS: Final = 3.0
SLEW: Final = 1 / 2000
SHOWN: Final = 5

Way = Literal["linearizable", "lease", "list"]
"""The ways to read a key. A node has other code for each one."""


class Kind(Enum):
    PUT = "put"
    TOUCH = "touch"
    GET = "get"
    TTL = "ttl"


@dataclass(frozen=True, slots=True)
class LeaseCall:
    """One call. Fields that do not apply, or are unknown, are None."""

    client: str
    kind: Kind
    key: str
    invoked: float
    returned: float
    outcome: CallOutcome
    error: str = ""
    ttl: float | None = None
    """The requested TTL in seconds."""
    value: str | None = None
    """The value that was written or read."""
    revision: int | None = None
    """The revision of an acknowledged put."""
    found: bool | None = None
    """Whether the key existed."""
    left: float | None = None
    """The remaining seconds that `ttl` has returned."""
    lifetime: float | None = None
    """The log time between the write of the record and its expiry."""

    def __str__(self) -> str:
        asked = "" if self.ttl is None else f" for {self.ttl:g} s"
        answers = ("absent" if self.found is False else None, self.value, self.left)
        told = self.error or ", ".join(str(answer) for answer in answers if answer is not None)
        return (
            f"[{self.invoked:.4f} .. {self.returned:.4f}] {self.client}:"
            f" {self.kind.value} {self.key}{asked} -> {self.outcome.value} {told}"
        )


class LeaseRecorder:
    """Makes one call at a time to a store, and records each, including failed ones."""

    def __init__(self, kv: KV, *, client: str, note: Callable[[LeaseCall], None]) -> None:
        self._kv = kv
        self._client = client
        self._note = note

    async def put(self, key: str, value: str, ttl: float) -> None:
        async def call() -> dict[str, Any]:
            return {"revision": await self._kv.put(key, value, ttl=ttl)}

        await self._record(Kind.PUT, key, call(), ttl=ttl, value=value)

    async def touch(self, key: str, ttl: float) -> None:
        async def call() -> dict[str, Any]:
            return {"found": await self._kv.touch(key, ttl)}

        await self._record(Kind.TOUCH, key, call(), ttl=ttl)

    async def get(self, key: str, way: Way = "linearizable") -> None:
        async def call() -> dict[str, Any]:
            if way == "list":
                page = await self._kv.list(key)
                entry = next((one for one in page.entries if one.key == key), None)
            else:
                entry = await self._kv.get(key, consistency=way)
            if entry is None:
                return {"found": False}
            assert entry.expires_at is not None, f"{key} was put with a ttl, and has none"
            lifetime = (entry.expires_at - entry.updated_at).total_seconds()
            return {"found": True, "value": entry.value, "lifetime": lifetime}

        await self._record(Kind.GET, key, call())

    async def ttl(self, key: str) -> None:
        async def call() -> dict[str, Any]:
            left = await self._kv.ttl(key)
            assert left is not None, f"{key} was put with a ttl, and has none"
            return {"found": left > 0, "left": left or None}

        await self._record(Kind.TTL, key, call())

    async def _record(
        self,
        kind: Kind,
        key: str,
        call: Awaitable[dict[str, Any]],
        *,
        ttl: float | None = None,
        value: str | None = None,
    ) -> None:
        content: dict[str, Any] = {"ttl": ttl, "value": value}
        outcome, error = CallOutcome.UNKNOWN, "Cancelled"
        invoked = time.monotonic()
        try:
            content.update(await call)
            outcome, error = CallOutcome.RETURNED, ""
        except KvorumError as failure:
            error = f"{type(failure).__name__}: {failure}"
            if not failure.maybe_applied:
                outcome = CallOutcome.FAILED
        finally:  # also record a cancelled call, because it may have been sent
            returned = time.monotonic()
            noted = LeaseCall(self._client, kind, key, invoked, returned, outcome, error)
            self._note(replace(noted, **content))


def to_line(call: LeaseCall) -> str:
    content = asdict(call) | {"kind": call.kind.value, "outcome": call.outcome.value}
    return json.dumps({name: value for name, value in content.items() if value is not None})


def from_line(line: str) -> LeaseCall:
    content = json.loads(line)
    return LeaseCall(
        **content | {"kind": Kind(content["kind"]), "outcome": CallOutcome(content["outcome"])}
    )


def load(path: Path) -> list[LeaseCall]:
    """Read a file. An incomplete last line is ignored, because its writer was interrupted."""
    text = path.read_text("utf-8")
    return [from_line(line) for line in text[: text.rfind("\n") + 1].splitlines()]


# Checks.


@dataclass(slots=True)
class LeaseFigures:
    """The number of checked calls, and the largest errors."""

    writes: int = 0
    """Acknowledged puts and touches."""
    found: int = 0
    expired: int = 0
    """How often a key was absent although a write had been acknowledged before."""
    most_early_seconds: float = 0.0
    """The largest difference between an answer and the expected time, without the tolerance."""
    most_late_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class _Span:
    """The earliest and the latest possible time of an event."""

    earliest: float
    latest: float


@dataclass(slots=True)
class _Judging:
    figures: LeaseFigures = field(default_factory=LeaseFigures)
    early: list[str] = field(default_factory=list)
    late: list[str] = field(default_factory=list)
    revived: list[str] = field(default_factory=list)
    stale: list[str] = field(default_factory=list)
    lifetimes: list[str] = field(default_factory=list)


def look_into_leases(calls: Sequence[LeaseCall]) -> tuple[LeaseFigures, list[str]]:
    """Check all calls. Returns the numbers, and descriptions of the errors."""
    by_key: dict[str, list[LeaseCall]] = defaultdict(list)
    for call in calls:
        if call.outcome is not CallOutcome.FAILED:
            by_key[call.key].append(call)
    judging = _Judging()
    for of_key in by_key.values():
        _look_into_key(sorted(of_key, key=lambda call: call.invoked), judging)
    findings = [
        f"{len(which)} {what}: " + "".join(which[:SHOWN])
        for what, which in (
            ("answers say that a key has expired early", judging.early),
            ("answers say that a key has expired late, or not at all", judging.late),
            ("answers have a key that was already seen as expired", judging.revived),
            ("answers have a value that was replaced, or that nobody wrote", judging.stale),
            ("entries have another lifetime than was asked for", judging.lifetimes),
        )
        if which
    ]
    figures = judging.figures
    if not figures.writes or not figures.found or not figures.expired:
        findings.append("no key was seen to live, and to expire: the run shows nothing")
    return figures, findings


def _look_into_key(calls: Sequence[LeaseCall], judging: _Judging) -> None:
    writes = [call for call in calls if _writes(call)]
    for call in calls:
        if call.outcome is CallOutcome.RETURNED and _writes(call):
            judging.figures.writes += 1
        span = _answered(call)
        if span is None:
            continue
        last, is_written = _last_before(call, writes)
        if call.found:
            judging.figures.found += 1
            _look_for_revival(call, calls, judging)
        elif is_written:
            judging.figures.expired += 1
        if call.value is not None and call.kind is Kind.GET:
            _look_at_value(call, writes, judging)
        _look_at_time(call, span, last, is_written, judging)


def _writes(call: LeaseCall) -> bool:
    """Whether the call has set the expiry time, or may have set it."""
    return call.kind is Kind.PUT or (call.kind is Kind.TOUCH and call.found is not False)


def _answered(call: LeaseCall) -> _Span | None:
    """The possible expiry times according to the answer, which can also be that of a touch."""
    if call.found is None:
        return None
    if not call.found:
        return _Span(-math.inf, call.returned)
    if call.left is None:
        return _Span(call.invoked, math.inf)
    return _Span(call.invoked + call.left, call.returned + call.left)


def _last_before(read: LeaseCall, writes: Sequence[LeaseCall]) -> tuple[Sequence[LeaseCall], bool]:
    """The writes that can be the last one before the read, and whether any write was certain."""
    candidates = [call for call in writes if call is not read and call.invoked <= read.returned]
    before = [
        call
        for call in candidates
        if call.outcome is CallOutcome.RETURNED and call.returned < read.invoked
    ]
    # A write is replaced if another write began after its return, and returned before the read.
    replaced_before = max((call.invoked for call in before), default=-math.inf)
    last = [
        call
        for call in candidates
        if call.outcome is CallOutcome.UNKNOWN or call.returned >= replaced_before
    ]
    return last, bool(before)


def _look_at_time(
    read: LeaseCall,
    answered: _Span,
    last: Sequence[LeaseCall],
    is_written: bool,
    judging: _Judging,
) -> None:
    if not last or (not read.found and not is_written):
        # The key may not have been written yet. If it exists anyway, the check of its value fails.
        return
    spans = list(_expiries(last))
    early = min(max(0.0, span.earliest - answered.latest) for span in spans)
    late = min(max(0.0, answered.earliest - span.latest) for span in spans)
    # One span must fit on both sides. Two spans that each fit on one side are not enough.
    fits = any(
        span.earliest - EARLY_SECONDS <= answered.latest
        and answered.earliest <= span.latest + LATE_SECONDS
        for span in spans
    )
    figures = judging.figures
    figures.most_early_seconds = max(figures.most_early_seconds, early)
    figures.most_late_seconds = max(figures.most_late_seconds, late)
    if not fits:
        kind = judging.early if early >= late else judging.late
        kind.append(_shown(read, last, f"by {max(early, late):.3f} s"))


def _expiries(writes: Iterable[LeaseCall]) -> Iterator[_Span]:
    for write in writes:
        assert write.ttl is not None
        # A write with an unknown outcome can take effect at any later time.
        returned = write.returned if write.outcome is CallOutcome.RETURNED else math.inf
        yield _Span(write.invoked + write.ttl * (1 - SLEW), returned + write.ttl * (1 + SLEW))


def _look_for_revival(read: LeaseCall, calls: Sequence[LeaseCall], judging: _Judging) -> None:
    """If the key was absent before this call found it, a put must fit between the two calls."""
    absences = [call for call in calls if call.found is False and call.returned < read.invoked]
    if absences and not any(
        put.kind is Kind.PUT
        and read.value in (None, put.value)
        and put.invoked <= read.returned
        and (put.outcome is CallOutcome.UNKNOWN or put.returned >= absences[-1].invoked)
        for put in calls
    ):
        judging.revived.append(_shown(read, absences[-1:], "without a put"))


def _look_at_value(read: LeaseCall, writes: Sequence[LeaseCall], judging: _Judging) -> None:
    """Check the value and the TTL of a record. A touch changes only the expiry time."""
    puts, _ = _last_before(read, [call for call in writes if call.kind is Kind.PUT])
    written = [put for put in puts if put.value == read.value]
    if not written:
        judging.stale.append(_shown(read, puts, "none of these"))
        return
    touched = any(
        call.kind is Kind.TOUCH
        and call.invoked <= read.returned
        and (call.outcome is CallOutcome.UNKNOWN or call.returned >= written[0].invoked)
        for call in writes
    )
    if not touched and written[0].ttl != read.lifetime:
        judging.lifetimes.append(_shown(read, written, f"it lives for {read.lifetime} s"))


def _shown(read: LeaseCall, last: Sequence[LeaseCall], what: str) -> str:
    lines = [f"{read}  ({what})", *(f"    after {write}" for write in last)]
    return "".join(f"\n    {line}" for line in lines)
