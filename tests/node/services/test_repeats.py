"""Compares the reply to a repeated write with what its two attempts may have done."""

import asyncio
from itertools import product

import pytest

from kvorum import errors
from kvorum._base.protocol.status import from_status, to_status
from kvorum_node.services.repeats import combine
from kvorumpb.v1.kv_pb2 import Reply


def refusal(kind: type[errors.KvorumError]) -> Reply:
    return Reply(error=to_status(kind("refused")))


RESULTS = [Reply(put={"revision": 5}), refusal(errors.KeyNotFound)]
IN_DOUBT = [
    refusal(kind)
    for kind in (errors.OutcomeUnknown, errors.DeadlineExceeded, errors.ResultForgotten)
]
NOT_APPLIED = [
    refusal(kind)
    for kind in (
        errors.NotLeader,
        errors.Unavailable,
        errors.Overloaded,
        errors.QuotaExceeded,
        errors.ClientForgotten,
        errors.PermissionDenied,
    )
]


def combined() -> list[asyncio.Future[Reply]]:
    futures = [asyncio.get_running_loop().create_future() for _ in range(3)]
    combine(*futures, is_write=True)
    return futures


@pytest.mark.parametrize("repeat_is_earlier", [False, True])
async def test_a_write_is_reported_as_not_applied_only_if_no_attempt_can_have_applied_it(
    repeat_is_earlier: bool,
) -> None:
    for replies in product(RESULTS + IN_DOUBT + NOT_APPLIED, repeat=2):
        outcome, *attempts = combined()
        for number in (1, 0) if repeat_is_earlier else (0, 1):
            if not attempts[number].done():
                attempts[number].set_result(replies[number])
            await asyncio.sleep(0)
        reply = await outcome
        if results := [one for one in replies if one in RESULTS]:
            assert reply == results[-1]
        else:
            maybe_applied = from_status(reply.error, write=True).maybe_applied
            assert maybe_applied == any(one in IN_DOUBT for one in replies)


async def test_a_result_of_the_repeat_ends_the_first_attempt() -> None:
    outcome, first, repeat = combined()
    repeat.set_result(RESULTS[0])
    assert await outcome == RESULTS[0]
    await asyncio.wait([first])
    assert first.cancelled()


async def test_a_caller_that_gives_up_ends_both_attempts() -> None:
    outcome, *attempts = combined()
    outcome.cancel()
    await asyncio.wait(attempts)
    assert all(attempt.cancelled() for attempt in attempts)
