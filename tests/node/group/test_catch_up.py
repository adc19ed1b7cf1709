"""Tests what the leader reports about repeated attempts of a transfer, and about their time."""

from random import Random

import pytest

from kvorum.limits import MIB
from kvorum_node.group.catch_up import CatchUp, Cause, Obstacle, Phase

PARTS = 10
COURSE = [
    (phase, part)
    for phase in (Phase.SENDING, Phase.READING, Phase.REPLAYING)
    for part in range(1, PARTS + 1)
]
"""The steps of a successful attempt. Each takes a minute."""


def attempt(catch_up: CatchUp, steps: int) -> list[bool]:
    """Take so many steps. Returns for each one whether the follower is free of an obstacle."""
    now, is_free = catch_up.began_at, list[bool]()
    for phase, part in COURSE[:steps]:
        if part == 1:
            catch_up.begin(phase, 0, now)
        now += 60
        if phase is Phase.READING:
            catch_up.advance(0, now, steps=part)
        else:
            catch_up.advance(part * MIB, now)
        assert catch_up.idle_seconds(now) == 0, "an obstacle must not end the attempt"
        is_free.append(catch_up.obstacle is None)
    return is_free


def fail(catch_up: CatchUp, cause: Cause) -> None:
    catch_up.fail(Obstacle(cause, "reason", "remedy"), catch_up.advanced_at)


@pytest.mark.parametrize("cause", [Cause.LOG_GIVEN_UP, Cause.FAILED])
@pytest.mark.parametrize("steps", [3, 25])
def test_the_attempt_after_a_single_failure_advances(cause: Cause, steps: int) -> None:
    catch_up = CatchUp(0, 0)
    attempt(catch_up, steps)
    fail(catch_up, cause)
    assert catch_up.obstacle is not None
    assert all(attempt(catch_up, len(COURSE)))


@pytest.mark.parametrize("steps", [9, 19])
def test_a_follower_that_crashes_late_in_each_attempt_keeps_its_obstacle(steps: int) -> None:
    catch_up = CatchUp(0, 0)
    for number in range(10):
        is_free = attempt(catch_up, steps)
        assert number < 2 or not any(is_free)
        fail(catch_up, Cause.FAILED)


@pytest.mark.parametrize("seed", range(20))
def test_an_attempt_advances_where_at_most_one_failed_attempt_has_been(seed: int) -> None:
    random, catch_up, failed = Random(seed), CatchUp(0, 0), list[int]()
    for _ in range(8):
        steps = random.randrange(len(COURSE))
        expected = [sum(one > step for one in failed) <= 1 for step in range(steps)]
        assert attempt(catch_up, steps) == expected
        fail(catch_up, random.choice(list(Cause)))
        failed.append(steps)


def test_the_first_chunks_give_no_remaining_time() -> None:
    catch_up = CatchUp(0, 0)
    catch_up.begin(Phase.SENDING, 1000 * MIB, 0)
    catch_up.advance(1, 0.01)
    assert catch_up.remaining_seconds(0.5) is None
    assert catch_up.remaining_seconds(20) is None
    catch_up.advance(200 * MIB, 20)
    assert catch_up.remaining_seconds(20) == 80
    catch_up.begin(Phase.SENDING, 1000 * MIB, 30)
    catch_up.advance(2 * MIB, 30.001)  # the buffers of the network have accepted them
    assert catch_up.remaining_seconds(30.001) is None
