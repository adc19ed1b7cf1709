"""The calling side of a session, without I/O: calls become messages, and responses become replies.

    unsent ──> in flight ──> answered
       └─> large: in parts ─┘

Rules:

- Calls are sent in the order of their submission, in batches (batching.py).
- A call above limits.MAX_BATCH_BYTES is sent in parts (kv.proto: CallPart), one with each message,
  so that small calls do not wait for all of it. It counts as not sent until its last part.
- A node stops reading a session with too many calls, and cannot know how long the next ones have
  waited in gRPC's buffers. They wait here instead, where only renewals of leases overtake them.
- A call whose deadline has passed is not sent. While other calls are in flight, neither is a call
  that has less time left than an answer usually takes. It would only add to an overload.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, islice
from typing import Any, Final, Generic, TypeVar

from kvorum import limits
from kvorum._shared.batching import Batching, batch_size
from kvorum._shared.framing import ReplyAssembly, element_header
from kvorum._shared.operations import is_renewal
from kvorumpb.v1.kv_pb2 import Call, CallPart, Reply, SessionRequest, SessionResponse

MAX_CALLS_IN_FLIGHT: Final = limits.MAX_SESSION_CALLS // 2
_CHECK_SECONDS: Final = 0.05
MIN_HALF_READS: Final = 32
MIN_HALF_WRITES: Final = 64
"""Fewer calls are not worth a message of their own. A message with writes costs more, because each
node syncs its log for it."""


class OutgoingCall:
    """An unanswered call. It is in one dict of calls at a time, its `home`."""

    __slots__ = ("call", "deadline", "future", "home", "id", "is_write", "sent", "sent_at")

    def __init__(
        self, call: Call, deadline: float, future: asyncio.Future[Reply], *, is_write: bool
    ) -> None:
        self.call = call
        self.deadline = deadline
        self.future = future
        self.is_write = is_write
        self.id = 0
        self.home: dict[int, Any] | None = None
        self.sent = False
        """True after the call was sent to a node, until a node answers that it has not executed
        it."""
        self.sent_at = 0.0

    def move(self, home: dict[int, Any] | None, new_id: int = 0) -> None:
        """Remove the call from its present home, and add it to another one with a new ID."""
        if self.home is not None:
            self.home.pop(self.id, None)
        self.home = home
        self.id = new_id
        if home is not None:
            home[new_id] = self

    def prepare(self, now: float) -> None:
        """Set the fields of the call that differ between attempts."""
        self.call.id, self.call.timeout_ms = self.id, timeout_ms(self.deadline - now)


def timeout_ms(seconds: float) -> int:
    """Return the value of `Call.timeout_ms` for the remaining time."""
    return max(1, min(int(seconds * 1000), limits.MAX_CALL_TIMEOUT_MS))


C = TypeVar("C", bound=OutgoingCall)


@dataclass(slots=True)
class _InParts(Generic[C]):
    """The call that is being sent in parts."""

    pending: C
    id: int
    data: bytes
    sent_bytes: int = 0


class Outbox(Generic[C]):
    """The unanswered calls of one session. The times are those of the event loop."""

    def __init__(self, batching: Batching) -> None:
        self.batching: Final = batching
        self.in_flight: Final = OrderedDict[int, C]()
        self._unsent = OrderedDict[int, C]()
        self._renewals: dict[int, C] = {}
        self._large: dict[int, C] = {}
        self._large_under_way: set[int] = set()
        """Each of these calls occupies a place from its first part to its answer."""
        self._in_parts: _InParts[C] | None = None
        self._ids = count(1)
        self._arriving = ReplyAssembly()

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent or self._renewals or self._large)

    @property
    def is_sending_parts(self) -> bool:
        return self._in_parts is not None

    def unsent(self) -> tuple[C, ...]:
        """Return the calls that the node cannot have executed."""
        return (*self._large.values(), *self._renewals.values(), *self._unsent.values())

    def submit(self, pending: C) -> bool:
        """Add a call. Returns whether `due` may have become earlier."""
        if len(self.in_flight) >= MAX_CALLS_IN_FLIGHT and is_renewal(pending.call):
            pending.move(self._renewals, next(self._ids))
            return True
        pending.move(self._unsent, next(self._ids))
        return len(self._unsent) == 1 or len(self._unsent) % MIN_HALF_READS == 0

    def due(self, now: float) -> float:
        """Return when to ask for the next message, unless a call or a response arrives before.

        A call that ends without an answer also makes room for others, so this may be too early.
        """
        if self._unsent and len(self.in_flight) < MAX_CALLS_IN_FLIGHT:
            return self.batching.due(len(self._unsent), len(self.in_flight), self._min_half())
        return now + _CHECK_SECONDS if self.has_unsent else math.inf

    def next_message(self, now: float) -> bytes:
        """Return the next SessionRequest in serialized form. Empty if there is nothing to send."""
        message = b""
        if self._renewals:
            message = self._take(self._renewals, limits.MAX_MESSAGE_CALLS, now)
        # The result is empty if all calls of a message have ended or are large. Others may follow.
        while not message and self.due(now) <= now:
            size = batch_size(len(self._unsent) + len(self.in_flight), self._min_half())
            message = self._take(self._unsent, size, now)
        part = self._next_part(now)
        # The concatenation of two serialized messages is a message with the fields of both.
        return message if part is None else message + SessionRequest(part=part).SerializeToString()

    def receive(self, response: SessionResponse, now: float) -> Iterator[tuple[C, Reply]]:
        """Yield the calls that the response answers, with their replies."""
        newest = -math.inf
        for reply in self._arriving.replies_of(response):
            if pending := self.in_flight.get(reply.id) or self._large.get(reply.id):
                newest = max(newest, pending.sent_at)
                pending.move(None)
                yield pending, reply
        if newest > 0:
            self.batching.note_answers(newest, now)

    def _min_half(self) -> int:
        return MIN_HALF_WRITES if next(iter(self._unsent.values())).is_write else MIN_HALF_READS

    def _take(self, calls: dict[int, C], most: int, now: float) -> bytes:
        """Serialize the oldest calls, which are then in flight."""
        fields: list[bytes] = []
        size, answered_at = 0, now + (self.batching.usual_seconds if self.in_flight else 0)
        for pending in tuple(islice(calls.values(), most)):
            if pending.future.done() or pending.deadline <= answered_at:
                pending.move(None)
                continue
            pending.prepare(now)
            data = pending.call.SerializeToString()
            if len(data) > limits.MAX_BATCH_BYTES:
                pending.move(self._large, pending.id)
                continue
            size += len(data)
            if size > limits.MAX_BATCH_BYTES:
                break
            self._note_sent(pending, now)
            fields += (element_header(len(data)), data)
        if fields:
            self.batching.note_batch(now)
        return b"".join(fields)

    def _note_sent(self, pending: C, now: float) -> None:
        pending.move(self.in_flight, pending.id)
        pending.sent, pending.sent_at = True, now

    def _next_part(self, now: float) -> CallPart | None:
        if self._in_parts is None and self._large:
            self._large_under_way &= self.in_flight.keys()
            if len(self._large_under_way) < limits.MAX_LARGE_CALLS:
                pending = next(iter(self._large.values()))
                pending.prepare(now)
                self._large_under_way.add(pending.id)
                self._in_parts = _InParts(pending, pending.id, pending.call.SerializeToString())
        if (call := self._in_parts) is None:
            return None
        if call.id not in self._large:  # It was already answered, has expired, or was cancelled.
            self._in_parts = None
            return CallPart(id=call.id, abandoned=True)
        start, end = call.sent_bytes, call.sent_bytes + limits.MAX_PART_BYTES
        part = CallPart(id=call.id, data=call.data[start:end])
        if not start:
            part.total_bytes = len(call.data)
        call.sent_bytes = end
        if end >= len(call.data):
            self._in_parts = None
            self._note_sent(call.pending, now)
        return part
