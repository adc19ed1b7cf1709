"""Passes the calls of blocked threads to the event loop of a store in this process.

A write that is alone needs no batch. It is executed in one callback, in which the event loop waits
for the disk (`Driver.commit_alone`). This is allowed only in the loop of a `LoopThread`, which runs
no code of an asyncio program. Calls that arrive in the meantime form a batch and share an fsync.

The calling thread does not execute the write itself, although this would save two thread switches.
A signal handler can raise an exception between any two statements of the main thread, and would
leave the log and the state machine half changed.

While the event loop waits for the disk, its timers do not fire. Each thread therefore also watches
its own deadline.

A call that is not alone becomes a `Request`, as in `LoopThread.call`. That method cannot replace
this module, because it starts a task for every call, which costs a single write a tenth more.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from threading import TIMEOUT_MAX
from typing import Final

from kvorum._base.platform.primitives import Empty, SimpleQueue
from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum._base.threads.request import Request
from kvorum._transport.backend import Backend
from kvorum._transport.pending import RESOLUTION_SECONDS, is_write
from kvorum.errors import Closed, DeadlineExceeded, KvorumError
from kvorumpb.v1.kv_pb2 import Call, Reply

_GRACE_SECONDS: Final = 2 * RESOLUTION_SECONDS
"""A thread waits this much longer than its timeout. The timer of the backend should end the call
first, because only the backend knows whether a write has begun."""


class _BlockedCall:
    """A call whose thread waits for `outcome`."""

    __slots__ = ("call", "is_wanted", "outcome", "request", "timeout_seconds")

    def __init__(self, call: Call, timeout_seconds: float) -> None:
        self.call = call
        self.timeout_seconds = timeout_seconds
        self.outcome: SimpleQueue[Reply | KvorumError | Request[Reply]] = SimpleQueue()
        self.is_wanted = True
        self.request: Request[Reply] | None = None

    def cancel(self) -> None:
        if self.request is not None:
            self.request.cancel()


class Handover:
    """Passes calls from blocked threads to the event loop.

    Create and close it in the event loop. Other threads use `call`.
    """

    def __init__(self, backend: Backend, write_alone: Callable[[Call], Reply | Declined]) -> None:
        """`write_alone` executes a call like the backend, or declines it."""
        self._loop = asyncio.get_running_loop()
        self._backend = backend
        self._write_alone = write_alone
        self._arrived: deque[_BlockedCall] = deque()
        self.waiting: Final[set[_BlockedCall]] = set()
        """The calls whose threads have not continued yet."""
        self._closed = False

    def call(self, call: Call, timeout_seconds: float) -> Reply:
        """Like `Backend.call`, but block. If the thread is interrupted, the call is cancelled."""
        blocked = _BlockedCall(call, timeout_seconds)
        try:
            self.waiting.add(blocked)
            self._arrived.append(blocked)
            if self._closed:  # Otherwise, `close` finds the call.
                self.close()
            self._schedule(self._take)
            outcome = blocked.outcome.get(
                timeout=min(timeout_seconds + _GRACE_SECONDS, TIMEOUT_MAX)
            )
        except BaseException as error:
            blocked.is_wanted = False
            self._schedule(blocked.cancel)
            if isinstance(error, Empty):
                raise _too_slow(call, timeout_seconds) from None
            raise
        finally:
            self.waiting.discard(blocked)
        if isinstance(outcome, KvorumError):
            raise outcome
        return outcome.result() if isinstance(outcome, Request) else outcome

    def close(self) -> None:
        """Refuse the calls that the event loop has not taken yet."""
        self._closed = True
        with suppress(IndexError):  # Threads whose calls are late also take them.
            while True:
                self._arrived.popleft().outcome.put(Closed("the store is closed"))

    def _schedule(self, callback: Callable[[], None]) -> None:
        try:
            self._loop.call_soon_threadsafe(callback)
        except RuntimeError:
            if not self._loop.is_closed():
                raise

    def _take(self) -> None:
        arrived = self._arrived
        # Take only the calls that are waiting now. Otherwise, other threads could keep this
        # callback running with new calls, and no batch would begin.
        count = 0 if self._closed else len(arrived)
        for _ in range(count):
            blocked = arrived.popleft()
            if blocked.is_wanted and not (count == 1 and self._answer_alone(blocked)):
                calling = self._backend.call(blocked.call, timeout_seconds=blocked.timeout_seconds)
                blocked.request = Request(calling, blocked.outcome.put)
                blocked.request.begin(self._loop)

    def _answer_alone(self, blocked: _BlockedCall) -> bool:
        try:
            reply = self._write_alone(blocked.call)
        except KvorumError as error:
            blocked.outcome.put(error)
            return True
        if reply is not DECLINED:
            blocked.outcome.put(reply)
        return reply is not DECLINED


def _too_slow(call: Call, timeout_seconds: float) -> DeadlineExceeded:
    maybe_applied = is_write(call, call.WhichOneof("request") or "")
    doubt = "; the write may or may not be applied" if maybe_applied else ""
    return DeadlineExceeded(
        f"not answered within {timeout_seconds:g} s: the disk is too slow{doubt}",
        maybe_applied=maybe_applied,
    )
