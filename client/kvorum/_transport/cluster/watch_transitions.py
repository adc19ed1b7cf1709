"""The states of a watch on a cluster, and the events that change them. This module is pure.

    NEW ──> LOCATING ──> WAITING ──> BEGINNING ──> LIVE <──> PAUSED
                          ^   ^──────────┴──────────┘          │
                          └─────────────── PARKED <────────────┘

Each state can also lead to ENDED. watch_feed.py keeps the state, and watches.py carries out the
actions. Changes and reports of progress are no events, because they never change the state.
"""

from enum import Enum, auto
from typing import Final


class State(Enum):
    NEW = auto()  # The reader has not begun the watch.
    LOCATING = auto()  # The watch asks the leader for the revision after which it begins.
    WAITING = auto()  # The watch needs a stream.
    BEGINNING = auto()  # The watch is on a stream, and the node has not answered yet.
    LIVE = auto()  # The node sends the changes.
    PAUSED = auto()  # The node sends nothing until the reader has taken all changes.
    PARKED = auto()  # A paused watch has lost its stream. It needs none until it continues.
    ENDED = auto()  # The reader gets an error after the changes that have arrived.


class Event(Enum):
    LOCATE = auto()  # The reader begins a watch that has no start revision.
    LOCATED = auto()  # The watch must begin, and its start revision is known.
    ADDED = auto()  # A stream has taken the watch.
    BEGUN = auto()  # The node has begun the watch, and has the same history.
    ASKED = auto()  # The reader has requested a report of progress.
    FULL = auto()  # The node has paused the watch.
    DRAINED = auto()  # The reader has taken all changes.
    LOST = auto()  # The stream has ended, or its node cannot continue the watch.
    END = auto()  # The watch was closed, or has an error that another node would return as well.


class Action(Enum):
    PLACE = auto()  # Put the watch on a stream, without waiting for those that have lost theirs.
    ENQUEUE = auto()  # Let the watch wait for its turn to try another node.
    ASK = auto()  # Send the open request for progress, if there is one.
    RESUME = auto()  # Let the node continue the watch, and then ask.
    FORGET = auto()  # Remove the watch from its stream, or from the queue.


TABLE: Final[dict[tuple[State, Event], tuple[State, Action | None]]] = {
    (State.NEW, Event.LOCATE): (State.LOCATING, None),
    (State.NEW, Event.LOCATED): (State.WAITING, Action.PLACE),
    (State.LOCATING, Event.LOCATED): (State.WAITING, Action.PLACE),
    (State.WAITING, Event.ADDED): (State.BEGINNING, None),
    (State.BEGINNING, Event.BEGUN): (State.LIVE, Action.ASK),
    (State.BEGINNING, Event.LOST): (State.WAITING, Action.ENQUEUE),
    # Only a live watch asks. In the other states, the request waits until the watch is live.
    (State.LIVE, Event.ASKED): (State.LIVE, Action.ASK),
    (State.LIVE, Event.FULL): (State.PAUSED, None),
    (State.LIVE, Event.LOST): (State.WAITING, Action.ENQUEUE),
    (State.PAUSED, Event.DRAINED): (State.LIVE, Action.RESUME),
    (State.PAUSED, Event.LOST): (State.PARKED, None),
    (State.PARKED, Event.DRAINED): (State.WAITING, Action.PLACE),
    **{(one, Event.END): (State.ENDED, Action.FORGET) for one in State if one is not State.ENDED},
}


def transition(state: State, event: Event) -> tuple[State, Action | None]:
    """Return the next state and the action. An event without a row has no effect."""
    return TABLE.get((state, event), (state, None))
