"""Simplifies the plan of a failing run: fewer events, fewer kinds of faults, fewer faults.

The algorithm is greedy. It omits a part of the plan if the run still violates the same rule. The
result is a normal plan, so a single command repeats the run.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import replace

from tools.sim.plan import Plan
from tools.sim.simulation import Simulation, Violation

type Stop = Callable[[], bool]


def failure_of(plan: Plan) -> tuple[Violation | None, frozenset[int]]:
    """The violation in the run of the plan, if there is one, and the faults that were injected."""
    simulation = Simulation(plan)
    try:
        simulation.run()
    except Violation as violation:
        return violation, frozenset(simulation.faults.begun)
    return None, frozenset(simulation.faults.begun)


def shrink(violation: Violation, *, enough: Stop) -> Violation:
    """The violation of the simplest plan that was found before `enough` returned true."""
    best, begun = failure_of(violation.plan)
    if best is None:
        raise AssertionError(f"the run of {violation.plan} does not repeat itself")
    improved = True
    while improved and not enough():
        improved = False
        for smaller in _smaller(best, begun):
            if enough():
                break
            found, began = failure_of(smaller)
            if found is not None and found.rule == violation.rule:
                best, begun, improved = found, began, True
                break
    return best


def _smaller(violation: Violation, begun: frozenset[int]) -> Iterator[Plan]:
    plan = violation.plan
    needed = math.ceil(violation.event * plan.events / max(1, plan.events_with_faults))
    if needed < plan.events:
        yield replace(plan, events=needed)
    if (
        violation.event > plan.events_with_faults
    ):  # it failed after healing, so try fewer events before
        for part in (4, 2):
            if plan.events // part:
                yield replace(plan, events=plan.events // part)
    for kind in sorted(plan.kinds):
        yield replace(plan, kinds=plan.kinds - {kind})
    numbers = sorted(begun)
    size = len(numbers) // 2
    while size:
        for first in range(0, len(numbers), size):
            left_out = frozenset(numbers[first : first + size])
            yield replace(plan, without=plan.without | left_out)
        size //= 2
