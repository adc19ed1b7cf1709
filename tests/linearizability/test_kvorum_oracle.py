"""Compares the model of kvorum with a search through all orders on a minimal store.

The model may miss a violation that is only visible across independent keys. It must never report a
violation in a correct history.
"""

import random
from collections.abc import Sequence
from dataclasses import replace

import pytest

from tests.linearizability.simulated import Simulated, Store, orders
from tools.linearizability.kvorum_model import (
    Committed,
    Kvorum,
    KvorumOperation,
    Seen,
    revisions_out_of_order,
)
from tools.linearizability.search import UNKNOWN, Outcome, check

pytestmark = pytest.mark.slow


def fits(order: Sequence[KvorumOperation]) -> bool:
    store = Store()
    for operation in order:
        answer = store.carry_out(operation.request)
        match operation.response:
            case Committed(None, results) if isinstance(answer, Committed):
                if results != answer.results:
                    return False
            case told if told is not UNKNOWN and told != answer:
                return False
    return True


def forget_revision(operation: KvorumOperation) -> KvorumOperation:
    """Remove the revision, because `KV.get`, `delete` and `add` do not return it."""
    if isinstance(operation.response, Committed):
        return replace(operation, response=replace(operation.response, revision=None))
    return operation


def falsify(history: list[KvorumOperation], chance: random.Random) -> None:
    position = chance.randrange(len(history))
    operation = history[position]
    match operation.response:
        case Committed(revision, (Seen() as seen,)):
            wrong = chance.choice(
                [
                    seen._replace(version=seen.version + 1),
                    seen._replace(revision=seen.revision - 1),
                    seen._replace(value="of nobody"),
                ]
            )
            history[position] = replace(operation, response=Committed(revision, (wrong,)))
        case Committed(int(revision), results):
            shifted = Committed(revision + chance.choice([-1, 1]), results)
            history[position] = replace(operation, response=shifted)
        case _:
            history[position] = replace(operation, invoked=operation.invoked + 3)


def test_the_model_agrees_with_trying_everything() -> None:
    chance = random.Random(7)
    right = wrong = found = 0
    for _ in range(400):
        history = Simulated(chance, lost=0.2).history(6)
        history = [forget_revision(op) if chance.random() < 0.3 else op for op in history]
        if chance.random() < 0.7:
            falsify(history, chance)
        outcome = check(history, Kvorum()).outcome
        seen = outcome is Outcome.VIOLATION or revisions_out_of_order(history) != ""
        assert outcome is not Outcome.UNDECIDED
        if any(fits(order) for order in orders(history)):
            right += 1
            assert not seen, history
        else:
            wrong += 1
            found += seen
    assert right > 100
    assert wrong > 100
    assert found > 0.7 * wrong
