"""Tests the schedule of rewrites with a table of cases. Sizes are in MiB."""

from dataclasses import replace

import pytest

from kvorum.limits import MIB
from kvorum_node.storage.rewrites import Action, Situation, pause_seconds, plan


def node(*, free: int | None, state: int = 5000, growth: int = 0, **flags: bool) -> Situation:
    """A node with a minimum of 256 MiB. With 1,384 MiB free, it has a room of 1,000 MiB."""
    situation = Situation(
        free_bytes=None if free is None else free * MIB,
        min_free_bytes=256 * MIB,
        state_bytes=state * MIB,
        growth_bytes=growth * MIB,
        has_rewritten=True,
    )
    return replace(situation, **flags)


ACTIONS = {
    "growth equals the room": (node(free=1384, growth=1000), Action.NOTHING),
    "growth exceeds the room": (node(free=1384, growth=1001), Action.EARLY),
    "a small state has small steps": (node(free=356, state=50, growth=50), Action.NOTHING),
    "a small state exceeds the room": (node(free=355, state=50, growth=50), Action.EARLY),
    "no room, and little growth": (node(free=336, growth=10), Action.NOTHING),
    "no room, and some growth": (node(free=336, growth=11), Action.EARLY),
    "a start alone": (node(free=1384, has_rewritten=False), Action.NOTHING),
    "a start, and an eighth": (node(free=1384, growth=142, has_rewritten=False), Action.EARLY),
    "a start on a large disk": (node(free=2384, growth=900, has_rewritten=False), Action.NOTHING),
    "a start with a state below the room": (
        node(free=1384, state=900, growth=500, has_rewritten=False),
        Action.NOTHING,
    ),
    "in memory": (node(free=None, growth=5000), Action.NOTHING),
    "in memory, above a quota": (node(free=None, exceeds_quota=True), Action.FOR_QUOTA),
    "an alarm": (node(free=200, growth=1001, has_alarm=True), Action.FOR_ALARM),
    "an alarm and a quota": (node(free=200, has_alarm=True, exceeds_quota=True), Action.FOR_ALARM),
    "an alarm in a pause": (node(free=200, has_alarm=True, is_pausing=True), Action.PAUSE),
    "a quota": (node(free=1384, exceeds_quota=True), Action.FOR_QUOTA),
    "a quota in a pause": (node(free=1384, exceeds_quota=True, is_pausing=True), Action.PAUSE),
    "growth ends a pause": (
        node(free=1384, growth=1001, exceeds_quota=True, is_pausing=True),
        Action.EARLY,
    ),
    "the end of an alarm ends a pause": (node(free=1384, is_pausing=True), Action.NOTHING),
}


@pytest.mark.parametrize("case", ACTIONS)
def test_the_action(case: str) -> None:
    situation, action = ACTIONS[case]
    assert plan(situation).action is action


@pytest.mark.parametrize(
    ("situation", "kept"),
    [
        (node(free=1384), 256),
        (node(free=1384, exceeds_quota=True), 256),
        (node(free=1384, has_alarm=True), 128),
        (node(free=200, has_alarm=True), 100),
    ],
)
def test_only_a_rewrite_during_an_alarm_uses_the_reserve(situation: Situation, kept: int) -> None:
    assert plan(situation).kept_bytes == kept * MIB


@pytest.mark.parametrize(("rewrite", "pause"), [(0, 10), (2, 10), (60, 240)])
def test_rewrites_of_a_full_store_take_a_fifth_of_the_time(rewrite: int, pause: int) -> None:
    assert pause_seconds(rewrite) == pause
