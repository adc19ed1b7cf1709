"""Numbers the writes of a store to one group, and sends them in the order in which they began.

Every write passes this queue, usually without waiting. The first write in the queue holds up all
later ones while it waits for one of these conditions:

- The client is registered, and its window has room for another number (window.py).
- The write carries the fence against all writes that were given up before it, except for those
  that have been answered since.
- All unanswered writes are on the stream that this write needs. A stream keeps their order, so the
  writes change to another stream only after the former one has drained.
- A retry has had its pause, and has a token of the budget (retries.py).

No write waits for a large one to drain. The renewal of a lease needs only a number and a stream,
and overtakes the waiting writes. A write gets its number when it is first sent. The fence therefore
never waits for a write that is further back in the queue.
"""

import asyncio
import logging
import math
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Final, cast

from kvorum._base.protocol.operations import is_renewal
from kvorum._base.protocol.status import from_status
from kvorum._transport.cluster.known_node import Session
from kvorum._transport.cluster.leader_search import LeaderSearch
from kvorum._transport.cluster.retries import Retries
from kvorum._transport.pending import Deadlines, PendingCall, Registration
from kvorum._transport.transitions import State, event_of, state_after
from kvorum._transport.window import Window
from kvorum.errors import DeadlineExceeded, KvorumError, NoNodeReachable
from kvorumpb.v1.kv_pb2 import Reply

_TIMER_SECONDS: Final = 0.001
"""A timer can fire this much early."""

logger = logging.getLogger("kvorum.client")


class WriteQueue:
    """The client ID of one backend, and its unanswered writes."""

    def __init__(
        self,
        deadlines: Deadlines,
        search: LeaderSearch,
        retries: Retries,
        choose: Callable[[PendingCall, Session | None], Session | None],
    ) -> None:
        """`choose` gets a write and the stream in use, and returns a stream if there is one now."""
        self.window: Window | None = None
        self._loop = asyncio.get_running_loop()
        self._deadlines, self._search, self._retries = deadlines, search, retries
        self._choose = choose
        self._is_registering = False
        self._new = OrderedDict[int, PendingCall]()
        self._returned = OrderedDict[int, PendingCall]()
        """The writes that must be sent again. They precede the new ones."""
        self._is_sorted = True
        self._renewals: dict[int, PendingCall] = {}
        self._resume_at = 0.0
        self._sent: set[PendingCall] = set()
        self._stream: Session | None = None
        """The stream of the `_sent` writes. None if they must end before others are sent."""

    def add(self, pending: PendingCall) -> None:
        """Send a new write after all earlier ones."""
        pending.move(self._new, pending.place)
        if len(self._new) == 1:
            self.send()
        if pending.home is self._new and is_renewal(pending.call):
            pending.move(self._renewals, pending.place)
            self.send()

    def take_back(self, pending: PendingCall, pause_seconds: float = 0.0) -> None:
        """Send a write again. The later ones on its stream may return too, so wait for them."""
        pending.move(self._renewals if is_renewal(pending.call) else self._returned, pending.place)
        self._sent.discard(pending)
        self._stream, self._is_sorted = None, False
        self._resume_at = max(self._resume_at, self._loop.time() + pause_seconds - _TIMER_SECONDS)
        self._loop.call_later(pause_seconds, self.send)

    def abandon(self, pending: PendingCall, *streams: Session | None) -> None:
        """Keep listening for the reply to a write whose caller has given up. Call `end` afterwards.

        The fence against this write waits for all older ones, which may include a long upload.
        The reply usually arrives sooner, and makes the fence unnecessary.
        """
        if pending.window is not None:
            on_reply = partial(self._on_late, pending.window, pending.sequence, pending.state)
            for stream in filter(None, streams):
                stream.calls.abandon(pending, on_reply)

    def _on_late(self, window: Window, sequence: int, state: State, reply: Reply) -> None:
        error = from_status(reply.error, write=True) if reply.HasField("error") else None
        if error is None or state_after(event_of(error), state) is not State.LOST:
            window.resolve(sequence)
            self.send()

    def end(self, pending: PendingCall) -> None:
        """Note that the write will not be sent again, or only with a new number."""
        pending.settle()
        self.release(pending)

    def release(self, pending: PendingCall) -> None:
        """Let later writes go on without this one, which has left its stream."""
        self._sent.discard(pending)
        if not self._sent:
            self._stream = None  # It must not keep the objects of gRPC alive (forks.py).
        if self._new or self._returned or self._renewals:
            self.send()

    def send(self) -> None:
        """Send the waiting writes, up to the first one that has to wait longer."""
        for pending in tuple(self._renewals.values()):
            window = None if pending.future.done() else self._window_for(pending)
            if window is not None and (stream := self._choose(pending, None)) is not None:
                _submit(pending, window, stream)
        if self._returned and self._stream is None:
            if not self._is_drained() or self._loop.time() < self._resume_at:
                return
            if not self._is_sorted:
                self._is_sorted = True
                for pending in sorted(self._returned.values(), key=_order_of_retries):
                    self._returned.move_to_end(pending.id)
        while queue := self._returned or self._new:
            pending = next(iter(queue.values()))
            if pending.future.done():
                pending.move(None)
                continue
            window = self._window_for(pending)
            if window is None or not window.is_fenced(pending.sequence):
                return
            stream = self._choose(pending, self._stream)
            if stream is None or not (stream is self._stream or self._is_drained()):
                return
            if pending.needs_token and not self._retries.take_token():
                return
            self._stream, pending.needs_token = stream, False
            self._sent.add(pending)
            _submit(pending, window, stream)

    def on_forgotten(self, window: Window | None) -> None:
        """The group does not know the client of this window. Further writes get a new client ID."""
        if window is self.window:
            logger.warning("the cluster has forgotten this client, which registers again")
            self.window = None

    def _is_drained(self) -> bool:
        """Return whether all sent writes have ended, except for large ones."""
        while self._sent and (pending := next(iter(self._sent))).is_large:
            self._sent.remove(pending)
        return not self._sent

    def _window_for(self, pending: PendingCall) -> Window | None:
        """Return the window in which the write has a number, or can get one now."""
        if pending.window is not None:
            return pending.window
        if self.window is None:
            self._register()
        return None if self.window is None or self.window.is_full else self.window

    def _register(self) -> None:
        if not self._is_registering:
            self._is_registering, registration = True, Registration(self._loop)
            self._deadlines.add(registration)
            registration.future.add_done_callback(lambda _: self._on_registered(registration))
            self._search.send(registration)

    def _on_registered(self, registration: Registration) -> None:
        self._is_registering = False
        del self._deadlines.calls[registration]
        registration.move(None)
        error = cast("KvorumError | None", registration.future.exception())
        if error is None:
            self.window = Window(registration.client_id)
        elif not isinstance(error, DeadlineExceeded | NoNodeReachable):
            for pending in (self._renewals | self._returned | self._new).values():
                if pending.window is None:
                    pending.fail(error)
        self.send()


def _submit(pending: PendingCall, window: Window, stream: Session) -> None:
    if pending.window is None:
        pending.number(window)
    stream.submit(pending)


def _order_of_retries(pending: PendingCall) -> tuple[float, int]:
    """Return the key that sorts by number. A write whose client was forgotten has none."""
    return pending.sequence or math.inf, pending.place
