"""Adjustments of rate limits, compared with requests that had their final cost at once."""

from random import Random

import pytest

from kvorum import limits
from kvorum_node.machine.transactions.rate_limits import adjust, take
from kvorumpb.v1.command_pb2 import Adjustment, RateLimit
from tests.support.seeds import seeds

type Algorithm = RateLimit.Algorithm.ValueType


def rule(algorithm: Algorithm, cost: int = 0, adjustment: Adjustment | None = None) -> RateLimit:
    return RateLimit(algorithm=algorithm, limit=200, window_ms=50, cost=cost, adjustment=adjustment)


@seeds(5)
@pytest.mark.parametrize(
    "algorithm", [RateLimit.SLIDING_LOG, RateLimit.SLIDING_COUNTER, RateLimit.GCRA]
)
def test_a_refund_gives_no_more_than_a_lower_cost(algorithm: Algorithm, seed: int) -> None:
    random, state, now_ms = Random(seed), b"", 1000
    requests: list[list[int]] = []
    unsettled: list[list[int]] = []
    for _ in range(150):
        now_ms += random.choice((0, 0, 1, 2, 5, 30))
        if unsettled and random.random() < 0.4:
            request = unsettled.pop(random.randrange(len(unsettled)))
            amount = random.choice((0, 1, 10, 1000))
            refund = Adjustment(taken_at_ms=request[0], taken=request[1], amount=-amount)
            outcome = adjust(rule(algorithm, 0, refund), state, now_ms, is_repeated=False)
            request[1] = max(request[1] - amount, 0)
        else:
            cost = random.choice((1, 7, 60))
            if (outcome := take(rule(algorithm, cost), state, now_ms)).result.allowed:
                requests.append([now_ms, cost])
                unsettled = [*unsettled[-7:], requests[-1]]
        state, ideal = outcome.state, b""
        for time_ms, cost in requests:
            ideal = take(rule(algorithm, cost), ideal, time_ms).state
        found, wanted = (take(rule(algorithm), one, now_ms).result for one in (state, ideal))
        if algorithm == RateLimit.GCRA:
            assert found.reset_after_ms >= wanted.reset_after_ms
        else:
            assert found == wanted


def test_charges_do_not_enlarge_a_log_without_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_SLIDING_LOG_LIMIT", 10)
    charge, state, sizes = rule(RateLimit.SLIDING_LOG, 0, Adjustment(amount=1)), b"", []
    for now_ms in range(1, 40):
        outcome = adjust(charge, state, now_ms, is_repeated=False)
        sizes.append(len(state := outcome.state))
    assert (sizes[-1], outcome.result.remaining) == (sizes[15], 200 - 39)
