"""Gives each window and algorithm of a `RateLimiter` a state of its own.

A state has one window and one algorithm. If two limits used it, each would erase the events of the
other. Clients always send the plain key, and the leader chooses the key for the log:

    rate_limit:NAME:IDENTIFIER                      the plain key, for the limit that finds it free
    rate_limit:NAME:IDENTIFIER:ALGORITHM:WINDOW_MS  for each further limit

The log has only ordinary commands, so this needs no feature level. A name with one limit uses the
plain key.

Rules:

- A limit keeps its key until its state is deleted.
- The choice of a key depends on all earlier writes, including those that are not applied yet. The
  writes of this leader therefore hold *reservations* for their keys until they are answered, and a
  new leader first applies the writes of earlier leaders. A write that has timed out loses its
  reservation, so its event may not be counted. This is safe, because its caller was never told that
  the event is allowed.
"""

from dataclasses import dataclass
from weakref import WeakValueDictionary

from kvorum._base.protocol.operations import is_limiter_key, qualified_key
from kvorum.errors import StorageError
from kvorum_node.group.group import Group
from kvorum_node.group.newest_state import LeaderCatchUp
from kvorum_node.machine.tables import Tables
from kvorum_node.machine.transactions.rate_limits import Counting, counting_of
from kvorum_node.raft.types import Term
from kvorum_node.storage import layout
from kvorumpb.v1.command_pb2 import RateLimit, Transaction


@dataclass(frozen=True)
class Reservation:
    """A key belongs to this limit as long as the object exists."""

    counting: Counting


class LimiterKeys:
    """Chooses the keys for one group."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._catch_up = LeaderCatchUp(group)
        self._reserved = WeakValueDictionary[tuple[Term, bytes], Reservation]()

    def holds_back(self, transaction: Transaction) -> bool:
        """Whether the transaction needs a choice, and this node does not know all writes."""
        knows_all = self._group.leads and self._catch_up.is_complete()
        return not knows_all and bool(_limits_of(transaction))

    def choose(self, transaction: Transaction) -> list[Reservation]:
        """Set the keys in a command. Keep the result until the command is answered."""
        reservations = []
        for limit in _limits_of(transaction):
            counting = Counting(limit.algorithm, limit.window_ms)
            try:
                if (holder := self._holder(plain := limit.key)) != counting:
                    limit.key = qualified_key(limit)
                    if holder is None and self._holder(limit.key) is None:
                        limit.key = plain
            except StorageError:  # The state machine reports the damaged row of this key.
                pass
            place = self._group.raft.term, limit.key
            reservations.append(self._reserved.setdefault(place, Reservation(counting)))
        return reservations

    def _holder(self, key: bytes) -> Counting | None:
        if (reservation := self._reserved.get((self._group.raft.term, key))) is not None:
            return reservation.counting
        state = _state_at(self._group.machine.tables, key)
        return counting_of(state) if state else None


def applied_state(tables: Tables, limit: RateLimit) -> bytes:
    """The state of a limit that has its plain key. Empty if there is none. Raises StorageError."""
    state = _state_at(tables, limit.key)
    if state and counting_of(state) == (limit.algorithm, limit.window_ms):
        return state
    return _state_at(tables, qualified_key(limit))


def _state_at(tables: Tables, key: bytes) -> bytes:
    stored = tables.limits.get(key)
    return b"" if stored is None else layout.decode_limit(stored)[1]


def _limits_of(transaction: Transaction) -> list[RateLimit]:
    found = []
    for operation in transaction.operations[:] + transaction.otherwise[:]:
        if operation.HasField("rate_limit"):
            found += [one for one in operation.rate_limit.limits[:] if is_limiter_key(one.key)]
    return found
