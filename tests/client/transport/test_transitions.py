"""Checks the rules of the table that says what an error means, for all its inputs."""

import re
from enum import Flag
from itertools import product

import pytest

from kvorum import errors
from kvorum._transport.transitions import (
    IN_DOUBT,
    RESULTS,
    STREAM_ENDED,
    TABLE,
    Action,
    Event,
    Route,
    State,
    decide,
    event_of,
    state_after,
)
from tests.support.sources import ROOT

CASES = list(product(Event, Route, ~State.ANSWERED))
UNKNOWN_FIELD = errors.InvalidArgument("the call has a field that this version does not know")


def test_a_call_that_may_have_been_applied_stays_lost_and_keeps_its_number() -> None:
    for event, route, state in CASES:
        is_lost = state in IN_DOUBT or event is Event.UNKNOWN
        is_lost |= (event, state) == (Event.ENDED, State.SENT)
        assert state_after(event, state) is (State.LOST if is_lost else State.UNSENT)
        assert not (is_lost and decide(event, route, state) is Action.RENUMBER)


def test_only_a_result_is_raised() -> None:
    assert {case[0] for case in CASES if decide(*case) is Action.FAIL} == set(RESULTS)


def test_a_follower_has_no_part_in_the_leader_search() -> None:
    advised = product(Event, (Route.FOLLOWER, Route.FORWARDER), (State.UNSENT, State.SENT))
    actions = {decide(*case) for case in advised}
    assert actions == {Action.FAIL, Action.RETRY, Action.AVOID_FOLLOWER}


def test_each_row_decides_a_case(monkeypatch: pytest.MonkeyPatch) -> None:
    actions = [decide(*case) for case in CASES]
    assert set(actions) == set(Action)
    for number in range(len(TABLE) - 1):
        others = TABLE[:number] + TABLE[number + 1 :]
        monkeypatch.setattr("kvorum._transport.transitions.TABLE", others)
        assert [decide(*case) for case in CASES] != actions, TABLE[number]


@pytest.mark.parametrize(
    ("error", "event"),
    [
        (STREAM_ENDED, Event.ENDED),
        (errors.Unavailable("the stream has ended"), Event.REFUSED),
        (errors.ShuttingDown(""), Event.WRONG_NODE),
        (errors.DeadlineExceeded(""), Event.UNKNOWN),
        (errors.DeadlineExceeded("", limit="1"), Event.FINAL),
        (errors.ResultForgotten(""), Event.FINAL),
        (UNKNOWN_FIELD, Event.FINAL),
    ],
)
def test_the_event_of_an_error(error: errors.KvorumError, event: Event) -> None:
    assert event_of(error) is event


def test_the_manual_shows_the_table() -> None:
    def words(cell: Flag | Action | None) -> str:
        return "any" if cell is None else re.sub(r"\|", ", ", str(cell.name).lower())

    page = (ROOT / "architecture/call-path.md").read_text(encoding="utf-8")
    rows = page.partition("| event | route | state | action |")[2].partition("\n\n")[0]
    shown = [[cell.strip() for cell in row.split("|")[1:5]] for row in rows.splitlines()[2:]]

    assert shown == [[words(cell).replace("_", " ") for cell in row] for row in TABLE]
