"""Collects unary calls that arrive together in one dispatch, like the calls of a session message.

The writes of a batch share a log entry, its reads share a read round, and all calls share the
overhead of the dispatch. kvorum/_shared/batching.py decides when the batches are dispatched.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import NoReturn

from kvorum import limits
from kvorum._shared.batching import Batching
from kvorum.errors import Unavailable
from kvorum_node.access.authorizer import Authorizer, Caller, Credentials, Origin
from kvorum_node.pacing import Pacer
from kvorum_node.requests.replies import deliver_replies
from kvorumpb.v1.kv_pb2 import Call, Reply


class Batches:
    """Collects the unary calls of one node."""

    def __init__(self, dispatch: Callable[..., None], authorizer: Authorizer) -> None:
        """`dispatch` has the arguments of Dispatcher.dispatch."""
        self._start = dispatch
        self._authorizer = authorizer
        self._open: dict[Credentials | None, _Batch] = {}
        """By credentials, because the permissions are checked once per batch. None is for all
        callers while access control is disabled."""
        self._waiting: list[_Batch] = []
        self._waiting_calls = self._running_calls = 0
        self._batching = Batching(delays_few=False)
        self._timer: asyncio.Handle | None = None
        self._due = math.inf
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
        # A large call is alone in its batch, so that no small call has to wait for it.
        if batch is None or batch.size_bytes + size_bytes > limits.MAX_BATCH_BYTES:
            callers = (
                None if caller is None else _Callers(self._authorizer, credentials, caller.name)
            )
            batch = self._open[credentials] = _Batch(callers)
            self._waiting.append(batch)
        if batch.caller is not None:
            batch.caller.add(caller)
        self._waiting_calls += 1
        self._schedule()
        return batch.add(call, size_bytes, known=known)

    def _schedule(self) -> None:
        """Dispatch the batches when they are due, but not before the next iteration of the loop."""
        due = self._batching.due(self._waiting_calls, self._running_calls, min_half=1)
        if self._waiting_calls and due < self._due:
            if self._timer is not None:
                self._timer.cancel()
            loop, self._due = asyncio.get_running_loop(), due
            is_now = due == -math.inf
            self._timer = (
                loop.call_soon(self._dispatch) if is_now else loop.call_at(due, self._dispatch)
            )

    def _dispatch(self) -> None:
        now = asyncio.get_running_loop().time()
        batches, self._waiting, self._open = self._waiting, [], {}
        self._running_calls += self._waiting_calls
        self._waiting_calls, self._timer, self._due = 0, None, math.inf
        self._batching.note_batch(now)
        for batch in batches:
            emit = partial(deliver_replies, self._replies, partial(self._resolve, batch, now))
            self._start(batch.calls, emit, known=batch.all_known, caller=batch.caller)
            batch.calls = []  # free their values, which the log has or will have

    def _resolve(self, batch: "_Batch", began: float, replies: Sequence[Reply]) -> None:
        for reply in replies:
            future = batch.replies.pop(reply.id)
            if not future.done():  # the caller may be gone
                future.set_result(reply)
        self._running_calls -= len(replies)
        self._batching.note_answers(began, asyncio.get_running_loop().time())
        self._schedule()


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

    def __init__(self, caller: _Callers | None) -> None:
        self.caller = caller
        self.calls: list[Call] = []
        self.size_bytes = 0
        self.all_known = True
        self.replies: dict[int, asyncio.Future[Reply]] = {}

    def add(self, call: Call, size_bytes: int, *, known: bool) -> asyncio.Future[Reply]:
        call.id = len(self.calls)
        self.calls.append(call)
        self.size_bytes += size_bytes
        self.all_known = self.all_known and known
        reply: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self.replies[call.id] = reply
        return reply


def _no_common_credentials() -> NoReturn:
    """Refuse a batch that began before access control was enabled: it may have several users."""
    raise Unavailable("access control was enabled during the call: retry")
