"""Collects unary calls that arrive together in one dispatch, like the calls of a session message.

The writes of a batch share a log entry, its reads share a read round, and all calls share the
overhead of the dispatch. A batch is dispatched when it contains half of all unanswered calls, while
the other half is being executed. If there are only a few calls, none of them waits. If the
other half is slow, a batch waits only while it grows, and for a limited time.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NoReturn

from kvorum import limits
from kvorum.errors import Unavailable
from kvorum_node.access.authorizer import Authorizer, Caller, Credentials, Origin
from kvorum_node.pacing import Pacer
from kvorum_node.requests.replies import deliver_replies
from kvorumpb.v1.kv_pb2 import Call, Reply

WAIT_SECONDS: Final = 0.005
"""A batch is dispatched if it has not grown for this time."""
MAX_WAITS: Final = 4
"""A batch that keeps growing is dispatched after this many times WAIT_SECONDS."""
MAX_FEW_CALLS: Final = 8
"""With at most this many unanswered calls, no call waits for others."""


class Batches:
    """Collects the unary calls of one node."""

    def __init__(self, dispatch: Callable[..., None], authorizer: Authorizer) -> None:
        """`dispatch` has the arguments of Dispatcher.dispatch."""
        self._start = dispatch
        self._authorizer = authorizer
        self._open: dict[Credentials | None, _Batch] = {}
        """By credentials, because the permissions are checked once per batch. None is for all
        callers while access control is disabled."""
        self._unanswered = 0
        self._replies = Pacer()

    def add(
        self, call: Call, size_bytes: int, *, known: bool, caller: Caller | None
    ) -> asyncio.Future[Reply]:
        """Start the call soon, together with others.

        Args:
            call: its ID is replaced.
            size_bytes: of the call.
            known: the call has no fields that this version does not know.
            caller: see Dispatcher.dispatch.
        """
        credentials = None if caller is None or self._authorizer.is_open else caller.credentials
        batch = self._open.get(credentials)
        if batch is not None and batch.size_bytes + size_bytes > limits.MAX_BATCH_BYTES:
            # A large call is alone in its batch, so that no small call has to wait for it.
            self._end(credentials, batch)
            batch = None
        if batch is None:
            callers = (
                None if caller is None else _Callers(self._authorizer, credentials, caller.name)
            )
            batch = self._open[credentials] = _Batch(callers, answered=self._on_answers)
        if batch.caller is not None:
            batch.caller.add(caller)
        self._unanswered += 1
        reply = batch.add(call, size_bytes, known=known)
        if self._is_due(batch):
            self._end(credentials, batch)
        elif batch.timer is None and not batch.has_ended:
            self._wait(credentials, batch, calls_before=0, waits=0)
        return reply

    def _wait(
        self, credentials: Credentials | None, batch: "_Batch", calls_before: int, waits: int
    ) -> None:
        """Wait for more calls if the batch has grown since the last wait. Otherwise end it."""
        calls = len(batch.calls)
        if calls > calls_before and waits < MAX_WAITS:
            batch.timer = asyncio.get_running_loop().call_later(
                WAIT_SECONDS, self._wait, credentials, batch, calls, waits + 1
            )
        else:
            self._end(credentials, batch)

    def _on_answers(self, count: int) -> None:
        self._unanswered -= count
        for credentials, batch in self._open.items():
            if self._is_due(batch):
                self._end(credentials, batch)

    def _is_due(self, batch: "_Batch") -> bool:
        return self._unanswered <= MAX_FEW_CALLS or 2 * len(batch.calls) >= self._unanswered

    def _end(self, credentials: Credentials | None, batch: "_Batch") -> None:
        """Dispatch the batch in the next iteration of the event loop."""
        if batch.timer is not None:
            batch.timer.cancel()
        if not batch.has_ended:
            batch.has_ended = True
            asyncio.get_running_loop().call_soon(self._dispatch, credentials, batch)

    def _dispatch(self, credentials: Credentials | None, batch: "_Batch") -> None:
        if self._open.get(credentials) is batch:
            del self._open[credentials]
        emit = partial(deliver_replies, self._replies, batch.resolve)
        self._start(batch.calls, emit, known=batch.all_known, caller=batch.caller)
        batch.calls = []  # free their values, which the log has or will have


class _Callers(Caller):
    """The callers of a batch. They have the same credentials, but can have different addresses."""

    def __init__(self, authorizer: Authorizer, credentials: Credentials | None, name: str) -> None:
        super().__init__(authorizer, lambda: credentials or _no_common_credentials())
        self.name = name
        self._callers: list[Caller | None] = []

    def add(self, caller: Caller | None) -> None:
        """Add the caller of the next call."""
        self._callers.append(caller)

    def origin_of(self, call: Call) -> Origin:
        caller = self._callers[call.id]
        return Origin() if caller is None else caller.origin


class _Batch:
    """Calls, and the futures of their replies. The ID of a call is its position."""

    def __init__(self, caller: _Callers | None, *, answered: Callable[[int], None]) -> None:
        """`answered` is called with the number of calls that have just got their replies."""
        self.caller = caller
        self.calls: list[Call] = []
        self.size_bytes = 0
        self.all_known = True
        self.timer: asyncio.TimerHandle | None = None
        self.has_ended = False
        """Whether its dispatch is scheduled."""
        self._answered = answered
        self._replies: dict[int, asyncio.Future[Reply]] = {}

    def add(self, call: Call, size_bytes: int, *, known: bool) -> asyncio.Future[Reply]:
        call.id = len(self.calls)
        self.calls.append(call)
        self.size_bytes += size_bytes
        self.all_known = self.all_known and known
        reply: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._replies[call.id] = reply
        return reply

    def resolve(self, replies: Sequence[Reply]) -> None:
        for reply in replies:
            future = self._replies.pop(reply.id)
            if not future.done():  # the caller may be gone
                future.set_result(reply)
        self._answered(len(replies))


def _no_common_credentials() -> NoReturn:
    """Refuse a batch that began before access control was enabled: it may have several users."""
    raise Unavailable("access control was enabled during the call: retry")
