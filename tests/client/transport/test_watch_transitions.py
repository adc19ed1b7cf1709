"""Checks the rules of the table that has the states of a watch, for all its inputs."""

from itertools import product

from kvorum._transport.cluster.watch_transitions import Action, Event, State, transition
from tests.support.sources import ROOT

CASES = [(state, event, *transition(state, event)) for state, event in product(State, Event)]
ON_A_STREAM = {State.BEGINNING, State.LIVE, State.PAUSED}


def reachable_from(state: State) -> set[State]:
    reached = {state}
    for _ in State:
        reached |= {after for before, _, after, _ in CASES if before in reached}
    return reached


def test_each_state_is_reached_and_only_an_ended_watch_cannot_become_live() -> None:
    assert reachable_from(State.NEW) == set(State)
    assert {state for state in State if State.LIVE not in reachable_from(state)} == {State.ENDED}


def test_a_watch_is_forgotten_once_when_it_ends() -> None:
    for before, event, after, action in CASES:
        assert (after is State.ENDED) == (event is Event.END or before is State.ENDED)
        assert (action is Action.FORGET) == (after is State.ENDED and before is not after)


def test_a_watch_that_begins_to_wait_gets_a_stream_or_a_place_in_the_queue() -> None:
    for before, _, after, action in CASES:
        is_served = action in (Action.PLACE, Action.ENQUEUE)
        assert is_served == (after is State.WAITING and before is not after)


def test_no_watch_stays_on_a_stream_that_it_has_lost() -> None:
    assert not {transition(state, Event.LOST)[0] for state in State} & ON_A_STREAM


def test_a_watch_asks_for_progress_whenever_it_becomes_live_and_only_while_it_is_live() -> None:
    for before, event, after, action in CASES:
        must_ask = after is State.LIVE and (before is not after or event is Event.ASKED)
        assert (action in (Action.ASK, Action.RESUME)) == must_ask


def test_the_manual_names_each_state() -> None:
    page = (ROOT / "architecture/watches.md").read_text(encoding="utf-8")
    assert all(f"| `{state.name}` |" in page for state in State)
