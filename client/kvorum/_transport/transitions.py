"""Decides what an error, or the end of a stream, means for a call. This module is pure.

A result always ends the call. For every other event, `decide` returns the action from `TABLE`, and
`state_after` the next state. cluster/backend.py carries out the actions.

Reads, and writes that were certainly not applied, can always be sent again. A lost write can be
sent again because it keeps its number (window.py), by which the cluster applies it only once.
"""

from enum import Enum, Flag, auto
from typing import Final

from kvorum import errors


class State(Flag):
    """In all states except UNSENT and ANSWERED, a write may have been applied."""

    UNSENT = auto()  # No attempt is under way, and none has had an effect.
    SENT = auto()  # A node may execute the present attempt.
    LOST = auto()  # The outcome of an earlier attempt is unknown.
    RESENT = auto()  # The call was lost, and another attempt is under way.
    ANSWERED = auto()  # The result has arrived.


class Route(Flag):
    LEADER = auto()
    ANY_NODE = auto()  # A stale read, on a stream of the leader search.
    FOLLOWER = auto()  # A read, on the follower that a busy leader has named.
    FORWARDER = auto()  # A write, which that follower forwards.


class Event(Flag):
    FINAL = auto()  # The error is the result of the call.
    FULL = auto()  # The quota is exceeded.
    WRONG_NODE = auto()  # Another node may execute the call at once.
    TOO_STALE = auto()
    OVERLOADED = auto()
    UNAUTHENTICATED = auto()
    FORGOTTEN = auto()  # The cluster does not know the client ID.
    REFUSED = auto()  # The attempt has had no effect, for another reason that may pass.
    UNKNOWN = auto()  # The attempt may have had an effect.
    ENDED = auto()  # The stream has ended without an answer.


class Action(Enum):
    FAIL = auto()  # Raise the error.
    GIVE_UP = auto()  # Raise `OutcomeUnknown`.
    RESEND = auto()  # Send the call as soon as there is a stream to the leader.
    FIND_LEADER = auto()  # Follow the hint of the node, and resend.
    ASK_LEADER = auto()  # Resend, and accept no other node than the leader.
    RECONNECT = auto()  # Resend on a new stream, which may have a newer token.
    RETRY = auto()  # Send the call to the leader after a pause, within the budget for retries.
    AVOID_FOLLOWER = auto()  # End the stream to the follower, and retry.
    RENUMBER = auto()  # Retry with a new client ID.
    USE_HEADROOM = auto()  # Retry with `use_headroom`.


STREAM_ENDED: Final = errors.Unavailable("the stream has ended")
"""Stands for the missing answer to a call. It is never raised."""
ANY: Final = None
IN_DOUBT: Final = State.LOST | State.RESENT
RESULTS: Final = Event.FINAL | Event.FULL
_ADVISED: Final = Route.FOLLOWER | Route.FORWARDER

TABLE: Final = (
    # The first row that fits the event, the route and the state has the action.
    (RESULTS, Route.FOLLOWER, ANY, Action.RETRY),
    # Only an attempt that is admitted can find out whether the lost one was applied.
    (Event.FULL, ANY, IN_DOUBT, Action.USE_HEADROOM),
    (RESULTS, ANY, ANY, Action.FAIL),
    # An overload is no reason to avoid the follower, because the leader has even more work.
    (Event.OVERLOADED | Event.ENDED, _ADVISED, ANY, Action.RETRY),
    (ANY, _ADVISED, ANY, Action.AVOID_FOLLOWER),
    (Event.WRONG_NODE, ANY, ANY, Action.FIND_LEADER),
    (Event.TOO_STALE, Route.ANY_NODE, ANY, Action.ASK_LEADER),
    (Event.UNAUTHENTICATED, ANY, ANY, Action.RECONNECT),
    (Event.FORGOTTEN, ANY, IN_DOUBT, Action.GIVE_UP),
    (Event.FORGOTTEN, ANY, ANY, Action.RENUMBER),
    # The second loss needs a pause, because this call may be what breaks the streams.
    (Event.ENDED, ANY, State.RESENT, Action.RETRY),
    (Event.ENDED, ANY, ANY, Action.RESEND),
    (ANY, ANY, ANY, Action.RETRY),
)

_EVENTS: Final = (
    ((errors.NotLeader, errors.NoLeader, errors.ShuttingDown), Event.WRONG_NODE),
    (errors.TooStale, Event.TOO_STALE),
    (errors.Overloaded, Event.OVERLOADED),
    (errors.Unavailable, Event.REFUSED),
    (errors.Unauthenticated, Event.UNAUTHENTICATED),
    (errors.ClientForgotten, Event.FORGOTTEN),
    (errors.QuotaExceeded, Event.FULL),
    ((errors.OutcomeUnknown, errors.DeadlineExceeded), Event.UNKNOWN),
)


def event_of(error: errors.KvorumError) -> Event:
    if error is STREAM_ENDED:
        return Event.ENDED
    if isinstance(error, errors.DeadlineExceeded) and "limit" in error.metadata:
        return Event.FINAL  # The read needs more time than a node gives to any attempt.
    return next((event for kind, event in _EVENTS if isinstance(error, kind)), Event.FINAL)


def route_of(is_advised: bool, writes: bool, any_node: bool = False) -> Route:
    if is_advised:
        return Route.FORWARDER if writes else Route.FOLLOWER
    return Route.ANY_NODE if any_node else Route.LEADER


def decide(event: Event, route: Route, state: State) -> Action:
    return next(
        action
        for events, routes, states, action in TABLE
        if event in (events or event) and route in (routes or route) and state in (states or state)
    )


def state_after(event: Event, state: State) -> State:
    """Return the state of a call whose attempt has ended with the event."""
    is_lost = event is Event.UNKNOWN or (event is Event.ENDED and state is State.SENT)
    return State.LOST if is_lost or state in IN_DOUBT else State.UNSENT
