"""Tests the budget for calls, replies and events."""

import asyncio

import pytest

from kvorum import limits
from kvorum.errors import Overloaded
from kvorum_node.budget import Budget, Share
from tests.support.eventually import DEADLINE_SECONDS

NEVER_SECONDS = 3600.0


def budget(maximum_bytes: int = 100) -> Share:
    return Budget(2 * maximum_bytes).calls


def test_bytes_are_reserved_until_they_are_released() -> None:
    some = budget()
    first, second = some.reserve(60), some.reserve(40)
    assert some.is_exhausted
    with pytest.raises(Overloaded) as caught:
        some.reserve(2)
    assert caught.value.metadata == {"limit": "MAX_CALL_BYTES_UNDER_WAY", "maximum": "100"}
    first.release()
    first.release()  # a second release has no effect
    assert some.reserved_bytes == 40
    second.release()
    assert some.reserved_bytes == 0


def test_a_request_larger_than_the_budget_is_admitted_alone() -> None:
    some = budget()
    alone = some.reserve(150)
    with pytest.raises(Overloaded):
        some.reserve(1)
    alone.release()
    some.reserve(1)
    with pytest.raises(Overloaded):
        some.reserve(150)


def test_replies_and_events_share_their_memory_but_each_keeps_an_eighth() -> None:
    whole = Budget(400)
    for one, other in ((whole.events, whole.replies), (whole.replies, whole.events)):
        with one.reserve(80):
            assert (other.maximum_bytes, whole.calls.maximum_bytes) == (120, 200)
        with one.reserve(200):
            assert (other.maximum_bytes, whole.calls.maximum_bytes) == (50, 100)


async def test_a_share_grows_into_free_memory_and_always_keeps_a_quarter() -> None:
    whole = Budget(400)
    assert whole.calls.maximum_bytes == 200
    with whole.replies.take(1000), whole.calls.reserve(100):
        assert whole.calls.maximum_bytes == 100
    with whole.calls.reserve(100):
        with whole.replies.reserve(200):
            waiting = whole.calls.wait(100, timeout_seconds=NEVER_SECONDS)
            assert not waiting.done()
        assert waiting.done()


def test_larger_messages_leave_room_for_smaller_ones() -> None:
    calls = Budget().calls
    for size_bytes in (4 * limits.MIB, limits.MIB, 64 * limits.KIB, limits.KIB):
        calls.reserve(size_bytes)
        while calls.has_room(size_bytes):
            calls.reserve(size_bytes)
    assert calls.reserved_bytes <= 1.25 * calls.maximum_bytes


def test_bytes_in_memory_can_exceed_the_budget() -> None:
    some = budget()
    taken = some.take(90)
    taken.resize(120)
    assert some.reserved_bytes == 120
    taken.release()
    assert some.reserved_bytes == 0


async def test_waiting_requests_are_admitted_in_order() -> None:
    some = budget()
    holder = some.reserve(100)
    first = some.wait(60, timeout_seconds=NEVER_SECONDS)
    second = some.wait(50, timeout_seconds=NEVER_SECONDS)
    third = some.wait(10, timeout_seconds=NEVER_SECONDS)
    assert not first.done()
    holder.release()
    assert first.done()
    assert not second.done()
    assert not third.done()  # it would fit, but must wait for its turn
    first.result().release()
    assert second.done()
    assert third.done()
    assert some.reserved_bytes == 60


async def test_a_later_large_request_does_not_overtake_waiting_ones() -> None:
    some = budget(100 * limits.MIB)
    some.reserve(50 * limits.MIB)
    some.wait(60 * limits.MIB, timeout_seconds=NEVER_SECONDS)
    with pytest.raises(Overloaded):
        some.reserve(10 * limits.MIB)


async def test_a_cancelled_request_does_not_block_others() -> None:
    some = budget()
    holder = some.reserve(100)
    given_up = some.wait(60, timeout_seconds=NEVER_SECONDS)
    other = some.wait(60, timeout_seconds=NEVER_SECONDS)
    given_up.cancel()
    holder.release()
    assert (await other).size_bytes == some.reserved_bytes == 60


async def test_a_timeout_admits_the_next_request() -> None:
    some = budget()
    some.reserve(50)
    too_large = some.wait(60, timeout_seconds=0.01)
    other = some.wait(50, timeout_seconds=NEVER_SECONDS)
    with pytest.raises(Overloaded):
        await too_large
    async with asyncio.timeout(DEADLINE_SECONDS):
        await other


def test_admitted_calls_fit_into_the_limit_for_uncommitted_writes() -> None:
    """Otherwise, a call could be refused after all of its data has arrived."""
    admission = Budget()
    assert admission.calls.maximum_bytes <= limits.MAX_UNCOMMITTED_BYTES
    for one in (admission.calls, admission.replies):
        assert one.maximum_bytes >= 2 * limits.MAX_MESSAGE_BYTES
