"""When the next batch of calls is due."""

import asyncio
import math

import pytest

from kvorum._transport.session.batching import (
    FEW_CALLS,
    MAX_WAIT_SECONDS,
    MIN_WAIT_SECONDS,
    Batching,
)
from kvorum._transport.session.outbox import MAX_CALLS_IN_FLIGHT, Outbox, OutgoingCall
from kvorumpb.v1.kv_pb2 import Call, Reply, SessionRequest, SessionResponse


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


def send(outbox: Outbox, kinds: str, now: float, seconds_left: float = 60) -> list[int]:
    """Submit reads (r) and writes (w). Returns the IDs of the calls that are sent at once."""
    for kind in kinds:
        deadline = now + seconds_left
        outbox.submit(OutgoingCall(Call(), deadline, asyncio.Future(), is_write=kind == "w"))
    messages = b"".join(iter(lambda: outbox.next_message(now), b""))
    return [call.id for call in SessionRequest.FromString(messages).calls]


def after_slow_answers(kinds: str) -> Outbox:
    """Each answer has taken 2 s."""
    outbox = Outbox()
    for now in (10, 20, 30, 40):
        replies = [Reply(id=call) for call in send(outbox, kinds, now)]
        assert list(outbox.receive(SessionResponse(replies=replies), now + 2))
    return outbox


async def test_a_call_is_sent_until_its_deadline_however_slow_earlier_ones_were() -> None:
    outbox = after_slow_answers("rw")
    assert send(outbox, "rw", now=50)
    assert len(send(outbox, "rw", now=51, seconds_left=0.1)) == 2
    assert not send(outbox, "rw", now=52, seconds_left=0)


@pytest.mark.parametrize("writes", [1, 20, 2 * MAX_CALLS_IN_FLIGHT])
async def test_a_read_waits_only_for_the_answers_to_reads(writes: int) -> None:
    outbox = after_slow_answers("w")
    assert len(send(outbox, "w" * writes, now=50)) == min(writes, MAX_CALLS_IN_FLIGHT)
    assert len(send(outbox, "r", now=50)) == 1
    assert not send(outbox, "r", now=50)
    assert outbox.due(50) == 50 + MIN_WAIT_SECONDS


async def test_reads_and_writes_share_a_message_in_their_order() -> None:
    outbox = Outbox()
    assert send(outbox, "w", now=1) == [1]
    assert not send(outbox, "w", now=1)
    assert send(outbox, "rwr", now=1) == [2, 3, 4, 5]
