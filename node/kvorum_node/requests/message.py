"""What the calls of one dispatch have in common, and how they are answered."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from kvorum import limits
from kvorum.errors import Unavailable
from kvorum_node.access.authorizer import Caller
from kvorum_node.access.calls import require_call
from kvorum_node.access.permissions import EVERYTHING, Permissions
from kvorum_node.access.rules import Rules
from kvorumpb.v1.kv_pb2 import Call, Reply

Answer = Reply | Callable[[], Reply | None]
"""A reply, or a function that executes a read and returns its reply. The function can be called
again, and then executes the read again. It returns None for a long read, whose reply is emitted
later."""

Emit = Callable[[Iterable[Answer]], None]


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
    allowed: Permissions = EVERYTHING
    """The permissions of the user that has made the calls."""
    caller: Caller | None = None
    rules: Rules | None = None
    """The access rules that `allowed` is based on."""
    answered_separately: int = 0
    """The number of reads that will be answered separately, since `Reads` last reset it."""
    arrived_ms: int = 0
    """The log time of the leader when it has first confirmed reads of this message."""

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


def timeout_seconds(timeout_ms: int) -> float:
    """The timeout of a call. 0 and invalid values mean the maximum."""
    is_valid = 0 < timeout_ms < limits.MAX_CALL_TIMEOUT_MS
    return (timeout_ms if is_valid else limits.MAX_CALL_TIMEOUT_MS) / 1000
