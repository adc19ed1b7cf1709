"""What the calls of one dispatch have in common, and how they are answered.

In an overloaded queue, the oldest call has almost no time left. A node that started it would work
only for callers that are gone when it answers. A call that has waited is therefore dropped shortly
before its deadline. Like CoDel, this drops at the head of a queue, and by time instead of length.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from kvorum import limits
from kvorum.errors import KvorumError, Overloaded, Unavailable
from kvorum_node.access.authorizer import Caller, permissions_of
from kvorum_node.access.calls import require_call
from kvorum_node.access.permissions import EVERYTHING, Permissions
from kvorum_node.access.rules import Rules
from kvorumpb.v1.kv_pb2 import Call, Reply

Answer = Reply | Callable[[], Reply | None]
"""A reply, or a function that executes a read and returns its reply. The function can be called
again, and then executes the read again. It returns None for a long read, whose reply is emitted
later."""

type Emit = Callable[[Iterable[Answer]], None]

RESERVE_SECONDS: Final = 2.0
"""A call is dropped if it has less time left, and has spent more than half of its time waiting.
On overloaded nodes, a call that has started can still need more than a second."""


@dataclass(slots=True)
class Message:
    """The calls that have arrived together, from one user."""

    began: float
    """When they arrived, by `stats.clock`."""
    arrived: float
    """The same time on the event loop's clock."""
    deadline: float
    """The latest deadline of all calls, on the event loop's clock."""
    emit: Emit
    queued_at: float
    """Since when the calls have waited for this node, and not for other nodes."""
    allowed: Permissions = EVERYTHING
    """The permissions of the user that has made the calls."""
    caller: Caller | None = None
    rules: Rules | None = None
    """The access rules that `allowed` is based on."""
    answered_separately: int = 0
    """The number of reads that will be answered separately, since `Reads` last reset it."""
    arrived_ms: int = 0
    """The log time of the leader when it has first confirmed reads of this message."""

    def copy(self) -> Message:
        """Like `dataclasses.replace`, which is too slow for each call."""
        return Message(
            self.began,
            self.arrived,
            self.deadline,
            self.emit,
            self.queued_at,
            self.allowed,
            self.caller,
            self.rules,
            self.answered_separately,
            self.arrived_ms,
        )

    def is_late(self, call: Call, now: float) -> bool:
        """Whether the call has waited so long that its answer would probably come too late."""
        left = self.arrived + timeout_seconds(call.timeout_ms) - now
        return left < RESERVE_SECONDS and left <= now - self.queued_at

    def load_permissions(self) -> KvorumError | None:
        """Look up the permissions of the caller. Returns the error if it has lost its access."""
        self.allowed, rejection = permissions_of(self.caller)
        self.rules = None if self.caller is None else self.caller.rules
        return rejection

    def require_allowed(self, call: Call) -> None:
        """Check the permission for a read again if the access rules have changed."""
        if self.caller is not None and self.caller.rules is not self.rules:
            self.allowed = self.caller.allowed
            require_call(self.allowed, call)

    def require_same_rules(self) -> None:
        """Refuse writes if, during a pause, the rules have changed or this node was elected."""
        caller = self.caller
        if caller is not None and not (caller.rules is self.rules and caller.is_settled):
            raise Unavailable("the access rules may have changed during the call: retry")


def too_late() -> Overloaded:
    """The error for a dropped call. Its delay prevents a retry before the deadline."""
    error = Overloaded("the node is overloaded: the call has waited too long to end in time")
    error.retry_delay_seconds = RESERVE_SECONDS
    return error


def timeout_seconds(timeout_ms: int) -> float:
    """The timeout of a call. 0 and invalid values mean the maximum."""
    is_valid = 0 < timeout_ms < limits.MAX_CALL_TIMEOUT_MS
    return (timeout_ms if is_valid else limits.MAX_CALL_TIMEOUT_MS) / 1000
