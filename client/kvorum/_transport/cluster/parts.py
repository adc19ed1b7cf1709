"""Large calls of a session, which are sent in parts (kv.proto: CallPart).

A session sends a few large calls at a time. Each of them occupies its place from the first part to
the answer, and the others wait. A node cannot execute a call before it has the last part. Until
then, the call therefore stays in `waiting`, and counts as not sent.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from kvorum import limits
from kvorum._transport.pending import PendingCall
from kvorumpb.v1.kv_pb2 import CallPart, Reply


class _Outgoing:
    """A call that is being sent in parts."""

    __slots__ = ("data", "id", "pending", "sent")

    def __init__(self, pending: PendingCall) -> None:
        self.pending = pending
        self.id = pending.id
        self.data = pending.call.SerializeToString()
        self.sent = 0


class LargeCalls:
    """The large calls of one session."""

    def __init__(self, in_flight: dict[int, PendingCall], *, wake: Callable[[], None]) -> None:
        """`in_flight` gets each call when its last part is sent.

        Args:
            wake: is called when there may be another part to send.
        """
        self.waiting: Final[dict[int, PendingCall]] = {}
        self._in_flight = in_flight
        self._wake = wake
        self._under_way: set[int] = set()
        self._outgoing: _Outgoing | None = None

    @property
    def is_sending(self) -> bool:
        """True if some parts of a call are sent, but not all."""
        return self._outgoing is not None

    def add(self, pending: PendingCall) -> None:
        """Add a call, which keeps its ID."""
        pending.move(self.waiting, pending.id)

    def next_part(self, now: float) -> CallPart | None:
        """Return the next part to send; None if there is none at the moment."""
        if self._outgoing is None and self.waiting:
            self._outgoing = self._begin(now)
        outgoing = self._outgoing
        if outgoing is None:
            return None
        if self.waiting.get(outgoing.id) is not outgoing.pending:
            # The call was already answered, has expired, or was cancelled.
            self._outgoing = None
            return CallPart(id=outgoing.id, abandoned=True)
        start, end = outgoing.sent, outgoing.sent + limits.MAX_PART_BYTES
        part = CallPart(id=outgoing.id, data=outgoing.data[start:end])
        if not start:
            part.total_bytes = len(outgoing.data)
        outgoing.sent = end
        if end >= len(outgoing.data):
            self._outgoing = None
            outgoing.pending.move(self._in_flight, outgoing.id)
            outgoing.pending.sent, outgoing.pending.sent_at = True, now
        return part

    def _begin(self, now: float) -> _Outgoing | None:
        """Start the next call, if the limit allows it."""
        # Remove calls that were answered or cancelled.
        self._under_way &= self.waiting.keys() | self._in_flight.keys()
        if len(self._under_way) >= limits.MAX_LARGE_CALLS:
            return None
        pending = next(iter(self.waiting.values()))
        pending.prepare(now)
        pending.future.add_done_callback(self._on_settled)
        self._under_way.add(pending.id)
        return _Outgoing(pending)

    def _on_settled(self, _: asyncio.Future[Reply]) -> None:
        """Let the next call start, even if this one has ended without an answer."""
        self._wake()
