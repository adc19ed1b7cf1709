"""Checks whether a history is linearizable. The checker knows only what the clients have recorded.

A history is linearizable (Herlihy and Wing 1990, "Linearizability: a correctness condition for
concurrent objects") if each operation can take effect at one moment between its invocation and its
return, and if the operations in this order follow the sequential model.

The algorithm is that of Wing and Gong (1993, "Testing and verifying concurrent objects"): choose an
operation that can be the next one, apply it to the model, and continue with the remaining ones. Go
back if no operation fits. Lowe (2017, "Testing for linearizability") made this fast enough for
practice. This file uses two of his ideas:

- Operations without common keys are checked separately, because linearizability is local.
- The search remembers each pair of (set of linearized operations, state), and tries it only once.

Rules of this file:

- Known operations are numbered in the order of their invocations. A set of linearized operations is
  stored as the number of the first missing one, and a bit mask for those after it. Its size depends
  only on the number of concurrent operations. Lowe uses a list of events instead.
- An operation whose response is UNKNOWN takes effect at any time after its invocation, or never. If
  two branches have reached the same state, the one that has used fewer of these operations can do
  everything that the other one can. The search therefore skips a place if it has already reached it
  with a subset of these operations. Of several unknown operations with the same request, the oldest
  is used first, because it can take effect whenever the others can.
- The search uses no recursion, and its steps are limited. The outcome is LINEARIZABLE, VIOLATION,
  or UNDECIDED if the limit was reached. A test must not treat UNDECIDED as a success.
"""

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final, NamedTuple

MAX_STEPS: Final = 2_000_000
"""The default limit for the steps of the model, for each set of keys. They take some seconds."""

SHOWN_BEFORE: Final = 6
"""How many operations an explanation shows before the point at which the search has failed."""


class Unknown(Enum):
    """The response of an operation that may have taken effect, may do so later, or never does."""

    UNKNOWN = "unknown"


UNKNOWN: Final = Unknown.UNKNOWN


@dataclass(frozen=True, slots=True)
class Operation[RequestT: Hashable, ResponseT]:
    """The request and the response of a client. All times are from one clock, in any unit."""

    client: str
    request: RequestT
    response: ResponseT | Unknown
    invoked: float
    returned: float = math.inf
    """Has no meaning if the response is unknown."""

    def __str__(self) -> str:
        answer = "?" if self.response is UNKNOWN else self.response
        times = f"[{self.invoked:10.4f} .. {self.returned:10.4f}]"
        return f"{times} {self.client}: {self.request} -> {answer}"


class Model[RequestT: Hashable, ResponseT, StateT: Hashable](ABC):
    """The results of operations that run one after the other. Without side effects; states are
    immutable."""

    @property
    @abstractmethod
    def initial(self) -> StateT: ...

    @abstractmethod
    def keys(self, request: RequestT) -> Iterable[Hashable]:
        """The keys that the request uses. Operations are checked together only if they share keys,
        directly or through other operations."""

    @abstractmethod
    def changes(self, request: RequestT) -> bool:
        """False if the request only reads. Without a response, such a request is ignored."""

    @abstractmethod
    def step(
        self, state: StateT, request: RequestT, response: ResponseT | Unknown
    ) -> Iterable[StateT]:
        """The possible states after a request with this response. Empty if it is impossible.

        With UNKNOWN: the possible states if the request has taken effect.
        """

    def is_too_late(self, state: StateT, request: RequestT, response: ResponseT) -> bool:
        """Whether the request can never have this response after this state.

        True must always be correct. The more often the result is True, the earlier the search
        leaves a wrong branch.
        """
        return False

    def prepare(
        self, history: Sequence[Operation[RequestT, ResponseT]]
    ) -> tuple[Model[RequestT, ResponseT, StateT], Sequence[Operation[RequestT, ResponseT]]]:
        """Return an equivalent model and history that can be checked faster."""
        return self, history


class Outcome(Enum):
    LINEARIZABLE = "linearizable"
    VIOLATION = "violation"
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The outcome, and the amount of data behind it."""

    outcome: Outcome
    operations: int
    """The number of operations that could reveal a violation. With 0, the outcome means nothing."""
    partitions: int
    steps: int
    explanation: str = ""
    """A text for people. Empty if the outcome is LINEARIZABLE."""


def check[RequestT: Hashable, ResponseT, StateT: Hashable](
    history: Iterable[Operation[RequestT, ResponseT]],
    model: Model[RequestT, ResponseT, StateT],
    *,
    max_steps: int = MAX_STEPS,
) -> Verdict:
    """Check a history. `max_steps` limits the steps for each set of keys.

    If one set of keys has a violation and another one is undecided, the outcome is VIOLATION.
    """
    constraining = [
        operation
        for operation in history
        if operation.response is not UNKNOWN or model.changes(operation.request)
    ]
    model, prepared = model.prepare(constraining)
    partitions = _partition(prepared, model)
    steps = 0
    undecided = ""
    outcome = Outcome.LINEARIZABLE
    for operations in partitions:
        search = _Search(operations, model, max_steps)
        outcome = search.run()
        steps += search.steps
        if outcome is Outcome.VIOLATION:
            return Verdict(outcome, len(constraining), len(partitions), steps, search.explanation())
        if outcome is Outcome.UNDECIDED:
            undecided = f"undecided after {search.steps} steps; {search.explanation()}"
    outcome = Outcome.UNDECIDED if undecided else Outcome.LINEARIZABLE
    return Verdict(outcome, len(constraining), len(partitions), steps, undecided)


def _partition[RequestT: Hashable, ResponseT, StateT: Hashable](
    operations: Iterable[Operation[RequestT, ResponseT]],
    model: Model[RequestT, ResponseT, StateT],
) -> list[list[Operation[RequestT, ResponseT]]]:
    """Group the operations that share keys, directly or through other operations (union-find)."""
    parent: dict[Hashable, Hashable] = {}

    def root(key: Hashable) -> Hashable:
        parent.setdefault(key, key)
        while parent[key] != key:
            parent[key] = parent[parent[key]]
            key = parent[key]
        return key

    first_keys = []
    for operation in operations:
        first, *others = model.keys(operation.request)
        for key in others:
            parent[root(key)] = root(first)
        first_keys.append((root(first), operation))
    groups: dict[Hashable, list[Operation[RequestT, ResponseT]]] = {}
    for key, operation in first_keys:
        groups.setdefault(root(key), []).append(operation)
    return list(groups.values())


class _Place[StateT: Hashable](NamedTuple):
    """The position of a branch of the search."""

    first: int
    """The first known operation that is not linearized."""
    window: int
    """Bit k: known operation `first` + k is linearized. Bit 0 is never set."""
    used: int
    """Bit k: the unknown operation k has taken effect."""
    state: StateT

    @property
    def linearized(self) -> int:
        return self.first + self.window.bit_count()


class _StepsSpentError(Exception):
    """The search has reached the limit for its steps."""


class _Search[RequestT: Hashable, ResponseT, StateT: Hashable]:
    """The search through one partition."""

    def __init__(
        self,
        operations: Iterable[Operation[RequestT, ResponseT]],
        model: Model[RequestT, ResponseT, StateT],
        max_steps: int,
    ) -> None:
        ordered = sorted(operations, key=lambda operation: operation.invoked)
        self.known = [op for op in ordered if op.response is not UNKNOWN]
        self.unknown = [op for op in ordered if op.response is UNKNOWN]
        self.steps = 0
        self._model = model
        self._max_steps = max_steps
        self._met: dict[tuple[int, int, StateT], list[int]] = {}
        self._path: list[_Place[StateT]] = []
        self._furthest: list[_Place[StateT]] = []

    def run(self) -> Outcome:
        start = _Place(0, 0, 0, self._model.initial)
        self._is_new(start)
        self._path = [start]
        self._furthest = [start]
        branches = [self._successors(start)]
        try:
            while branches and self._path[-1].first < len(self.known):
                place = next(branches[-1], None)
                if place is None:
                    branches.pop()
                    self._path.pop()
                elif self._is_new(place):
                    branches.append(self._successors(place))
                    self._path.append(place)
                    if place.linearized > self._furthest[-1].linearized:
                        self._furthest = self._path[-SHOWN_BEFORE - 1 :]
        except _StepsSpentError:
            return Outcome.UNDECIDED
        return Outcome.LINEARIZABLE if branches else Outcome.VIOLATION

    def _is_new(self, place: _Place[StateT]) -> bool:
        """Remember the place. False if the search has reached one that allows at least as much."""
        met = self._met.setdefault((place.first, place.window, place.state), [])
        if any(used & ~place.used == 0 for used in met):
            return False
        met.append(place.used)
        return True

    def _successors(self, place: _Place[StateT]) -> Iterator[_Place[StateT]]:
        """Linearize one more known operation, after as few unknown operations as possible."""
        candidates, horizon = self._candidates(place)
        for here in self._with_unknown(place, candidates, horizon):
            for number in candidates:
                for state in self._step(here.state, self.known[number]):
                    yield _linearize(here, number, state)

    def _candidates(self, place: _Place[StateT]) -> tuple[list[int], float]:
        """The operations that can be next, and the time before which the next one must take effect.

        An operation can be next if it was invoked before any missing operation had returned. The
        operation that has returned first is tried first.
        """
        found: list[int] = []
        horizon = math.inf
        missing = ~place.window
        while True:
            lowest = missing & -missing
            number = place.first + lowest.bit_length() - 1
            if number >= len(self.known) or self.known[number].invoked > horizon:
                break
            found.append(number)
            horizon = min(horizon, self.known[number].returned)
            missing ^= lowest
        found.sort(key=lambda number: self.known[number].returned)
        return found, horizon

    def _with_unknown(
        self, place: _Place[StateT], candidates: Collection[int], horizon: float
    ) -> Iterator[_Place[StateT]]:
        """Yield the place itself, then places with one more unknown operation, then two, ..."""
        queue = deque([place])
        while queue:
            here = queue.popleft()
            if self._is_hopeless(here.state, candidates):
                continue
            yield here
            tried = set()
            for number, operation in enumerate(self.unknown):
                if operation.invoked > horizon:
                    break
                if here.used >> number & 1 or operation.request in tried:
                    continue
                tried.add(operation.request)
                for state in self._step(here.state, operation):
                    there = here._replace(used=here.used | 1 << number, state=state)
                    if self._is_new(there):
                        queue.append(there)

    def _is_hopeless(self, state: StateT, candidates: Collection[int]) -> bool:
        return any(
            self._model.is_too_late(state, operation.request, operation.response)
            for operation in map(self.known.__getitem__, candidates)
            if not isinstance(operation.response, Unknown)
        )

    def _step(self, state: StateT, operation: Operation[RequestT, ResponseT]) -> Iterable[StateT]:
        if self.steps == self._max_steps:
            raise _StepsSpentError
        self.steps += 1
        return self._model.step(state, operation.request, operation.response)

    def explanation(self) -> str:
        """Show the longest order that fits the model, and the operations that cannot follow it."""
        *_, last = self._furthest
        stuck, horizon = self._candidates(last)
        optional = [
            operation
            for number, operation in enumerate(self.unknown)
            if operation.invoked <= horizon and not last.used >> number & 1
        ]
        fit = f"{last.linearized} of {len(self.known)} operations on {self._name()}"
        lines = [f"{fit} fit one after the other; the last of them:"]
        for before, after in zip(self._furthest, self._furthest[1:], strict=False):
            lines += [f"    {operation}" for operation in self._between(before, after)]
            lines.append(f"      = {after.state}")
        if len(self._furthest) == 1:
            lines.append(f"      = {last.state}")
        lines.append("and none of these can be next:")
        lines += [f"    {self.known[number]}" for number in stuck]
        if optional:
            lines.append(f"nor after any of the {len(optional)} whose outcome is unknown:")
            lines += [f"    {operation}" for operation in optional[-SHOWN_BEFORE:]]
        return "\n".join(lines)

    def _name(self) -> str:
        keys = {key for op in self.known for key in self._model.keys(op.request)}
        return ", ".join(sorted(map(str, keys)))

    def _between(
        self, before: _Place[StateT], after: _Place[StateT]
    ) -> Iterator[Operation[RequestT, ResponseT]]:
        for number, operation in enumerate(self.unknown):
            if (before.used ^ after.used) >> number & 1:
                yield operation
        mask_before = (1 << before.first) - 1 | before.window << before.first
        mask_after = (1 << after.first) - 1 | after.window << after.first
        yield self.known[(mask_before ^ mask_after).bit_length() - 1]


def _linearize[StateT: Hashable](
    place: _Place[StateT], number: int, state: StateT
) -> _Place[StateT]:
    first, window = place.first, place.window | 1 << number - place.first
    if number == first:
        done = (~window & window + 1).bit_length() - 1  # how many low bits are 1
        first, window = first + done, window >> done
    return _Place(first, window, place.used, state)
