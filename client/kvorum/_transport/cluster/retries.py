"""Limits how often a store retries the calls of a group.

Each call waits longer before each attempt (_base/protocol/backoff.py), but a thousand calls could
still overload a cluster that has problems. All calls to a group therefore share a budget: a retry
takes a token, an answer returns one, and RETRIES_PER_SECOND tokens are added over time. While a
cluster refuses everything, the store sends MAX_TOKENS retries and then only a few per second,
however many calls wait. While it answers some calls, the store sends one retry for each answer.
After the cluster has recovered, each answered retry pays for the next one, so the waiting calls are
sent as fast as the cluster answers them.

No call fails because of the budget: calls wait for a token until their deadlines. First attempts
need no token, because only the program decides how many there are. Writes keep their order, so they
wait for their tokens in write_queue.py.
"""

import asyncio
import logging
from collections.abc import Callable
from itertools import count
from typing import Final

import grpc.aio

from kvorum._base.protocol.status import describe, from_rpc_error
from kvorum._transport.pending import PendingCall
from kvorum.errors import NamespaceNotFound, PermissionDenied

MAX_TOKENS: Final = 100
RETRIES_PER_SECOND: Final = 10

logger = logging.getLogger("kvorum.client")


def is_refusal(cause: Exception | None) -> bool:
    """Return whether a stream has ended because the client cannot use its group on any node."""
    error = from_rpc_error(cause) if isinstance(cause, grpc.aio.AioRpcError) else None
    return isinstance(error, NamespaceNotFound | PermissionDenied)


def because(cause: Exception | None) -> str:
    """Return the cause of a failure in parentheses, for the end of a message."""
    if cause is None:
        return ""
    text = describe(cause) if isinstance(cause, grpc.aio.AioRpcError) else str(cause)
    return f" ({text or type(cause).__name__})"


class Retries:
    """The calls to one group that wait for their next attempt."""

    def __init__(
        self,
        ids: count[int],
        route: Callable[[PendingCall], None],
        last_failure: Callable[[], Exception | None],
    ) -> None:
        """`route` sends a call."""
        self.held_back: Final[dict[int, PendingCall]] = {}
        """Retries that wait for the budget."""
        self._delayed: dict[int, PendingCall] = {}
        self._loop = asyncio.get_running_loop()
        self._budget = RetryBudget(self._loop.time())
        self._ids = ids
        self._route = route
        self._last_failure = last_failure
        self._is_warned = False
        """The log already has a warning about delayed retries."""

    def add(self, pending: PendingCall, delay: float) -> None:
        """Retry the call after a delay."""
        pending.move(self._delayed, next(self._ids))
        self._loop.call_later(delay, self._resume, pending)

    def on_answer(self) -> None:
        """Add a token to the budget for an answered call, and send the retries that it allows."""
        self._budget.reward()
        if self.held_back:
            self.send()

    def send(self) -> None:
        """Send as many retries as the budget allows, in the order in which they became due."""
        while self.held_back and self.take_token():
            self._route(next(iter(self.held_back.values())))

    def take_token(self) -> bool:
        """Take a token for a retry. Returns False if there is none."""
        self._is_warned &= not self._budget.is_full
        if self._budget.take(self._loop.time()):
            return True
        if not self._is_warned:
            self._is_warned = True
            logger.warning(
                "the cluster refuses calls%s: this client sends at most %d retries per second, and"
                " one for each answered call",
                because(self._last_failure()),
                RETRIES_PER_SECOND,
            )
        return False

    def _resume(self, pending: PendingCall) -> None:
        if pending.home is self._delayed:
            pending.move(self.held_back, next(self._ids))
            self.send()


class RetryBudget:
    """The tokens of one group. It gets the time as an argument."""

    def __init__(self, now: float) -> None:
        self._tokens: float = MAX_TOKENS
        self._refilled_at = now

    def take(self, now: float) -> bool:
        """Take a token for a retry. Returns False if there is none."""
        self._put(RETRIES_PER_SECOND * (now - self._refilled_at))
        self._refilled_at = now
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True

    def reward(self) -> None:
        """Add a token, because a node has answered a call."""
        if self._tokens < MAX_TOKENS:
            self._put(1)

    @property
    def is_full(self) -> bool:
        return self._tokens == MAX_TOKENS

    def _put(self, tokens: float) -> None:
        self._tokens = min(self._tokens + tokens, MAX_TOKENS)
