"""When the next batch of calls is due."""

import asyncio
import math

import pytest

from kvorum._shared.batching import FEW_CALLS, MAX_WAIT_SECONDS, MIN_WAIT_SECONDS, Batching
from kvorum._shared.outbox import Outbox, OutgoingCall
from tests.support.node.calls import get


def after_answers(*seconds: float, delays_few: bool = True) -> Batching:
    """Answers have taken these times, and a batch is unanswered since the time 0."""
    batching = Batching(delays_few=delays_few)
    for took in seconds:
        batching.note_answers(-took, 0)
    batching.note_batch(0)
    return batching


@pytest.mark.parametrize(
    ("answers", "running", "wait"),
    [
        ((), 20, MIN_WAIT_SECONDS),
        ((0.1,) * 4, 20, 0.2),
        ((0.1,) * 4, 1, 0.05),
        ((9, 9, 0.1, 9), 20, 0.2),
        ((9,) * 4, 20, MAX_WAIT_SECONDS),
    ],
)
def test_the_wait_follows_the_usual_time_of_an_answer(answers, running, wait) -> None:
    assert after_answers(*answers).due(1, running, min_half=32) == wait


def test_a_silent_receiver_gets_ever_fewer_batches() -> None:
    batching, times = after_answers(), []
    for _ in range(5):
        times.append(batching.due(1, 20, min_half=32))
        batching.note_batch(times[-1])
    assert times == pytest.approx([MIN_WAIT_SECONDS * factor for factor in (1, 2, 4, 8, 16)])
    batching.note_answers(0, times[-1])
    assert batching.due(1, 20, min_half=32) == times[-1] + MIN_WAIT_SECONDS
    batching.note_answers(times[-1], times[-1])
    assert batching.due(1, 20, min_half=32) == -math.inf


def test_a_few_calls_on_a_node_never_wait() -> None:
    batching = after_answers(delays_few=False)
    assert batching.due(1, FEW_CALLS - 1, min_half=32) == -math.inf
    assert batching.due(1, FEW_CALLS, min_half=32) == MIN_WAIT_SECONDS


async def test_a_call_is_not_sent_if_its_answer_would_be_late_under_load() -> None:
    outbox = Outbox(after_answers(*[2] * 4))

    def is_sent(now: float, seconds_left: float) -> bool:
        call = OutgoingCall(get(0, b"k"), now + seconds_left, asyncio.Future(), is_write=False)
        outbox.submit(call)
        return bool(outbox.next_message(now))

    assert not is_sent(now=10, seconds_left=0)
    assert is_sent(now=20, seconds_left=1)  # Otherwise, an idle store would never learn more.
    assert not is_sent(now=30, seconds_left=1)
    assert is_sent(now=40, seconds_left=3)
