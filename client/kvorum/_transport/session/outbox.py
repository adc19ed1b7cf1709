"""The calling side of a session, without I/O: calls become messages, and responses become replies.

    unsent ──> in flight ──> answered
       └─> large: in parts ─┘

Rules:

- Calls are sent in the order of their submission, in batches (batching.py).
- A read never waits for the answer to a write, which may need a slow disk. Reads therefore have
  their own timing and their own limit. A message takes along the waiting calls of both kinds.
- A call above limits.MAX_BATCH_BYTES is sent in parts (kv.proto: CallPart), one with each message,
  so that small calls do not wait for all of it. It counts as not sent until its last part.
- A node stops reading a session with too many calls, and cannot know how long the next ones have
  waited in gRPC's buffers. They wait here instead, where renewals of leases overtake them.
- A call whose deadline has passed is not sent.
"""

import asyncio
import math
from collections import ChainMap, OrderedDict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import count, islice
from operator import attrgetter
from typing import Any, Final

from kvorum import limits
from kvorum._base.protocol.operations import is_renewal
from kvorum._transport.session.batching import Batching, batch_size
from kvorum._transport.session.framing import ReplyAssembly, element_header
from kvorumpb.v1.kv_pb2 import Call, CallPart, Reply, SessionRequest, SessionResponse

MAX_CALLS_IN_FLIGHT: Final = limits.MAX_SESSION_CALLS * 3 // 8
"""For reads, and again for writes. The last message of each kind can exceed the limit."""
_CHECK_SECONDS: Final = 0.05
_PART_SECONDS: Final = 0.5
MIN_HALF_READS: Final = 32
MIN_HALF_WRITES: Final = 64
"""Fewer calls are not worth a message of their own. A message with writes costs more, because each
node syncs its log for it."""


class OutgoingCall:
    """An unanswered call. It is in one dict of calls at a time, its `home`."""

    __slots__ = ("call", "deadline", "future", "home", "id", "is_write", "sent_at")

    def __init__(
        self, call: Call, deadline: float, future: asyncio.Future[Reply], *, is_write: bool
    ) -> None:
        self.call = call
        self.deadline = deadline
        self.future = future
        self.is_write = is_write
        self.id = 0
        self.home: dict[int, Any] | None = None
        self.sent_at = 0.0

    @property
    def sent(self) -> bool:
        """True while a node may execute the present attempt."""
        return self.sent_at > 0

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

    def mark_sent(self, now: float) -> None:
        """Begin an attempt. From now on, a node may have received the call."""
        self.sent_at = now


def timeout_ms(seconds: float) -> int:
    """Return the value of `Call.timeout_ms` for the remaining time."""
    return max(1, min(int(seconds * 1000), limits.MAX_CALL_TIMEOUT_MS))


@dataclass(slots=True)
class _InParts[C: OutgoingCall]:
    """The call that is being sent in parts."""

    pending: C
    id: int
    data: bytes
    began_at: float
    sent_bytes: int = 0

    def part_bytes(self, now: float) -> int:
        """Return the size of the next part: what the link has carried in _PART_SECONDS on average.

        The flow control of a node accepts about one message per round trip, so a long link needs
        large parts. On a slow link, they would delay small calls, and exceed the node's timeout.
        """
        carried = int(self.sent_bytes / (1 + (now - self.began_at) / _PART_SECONDS))
        return max(limits.MAX_PART_BYTES, min(carried, limits.MAX_BATCH_BYTES))


@dataclass(slots=True)
class _Lane[C: OutgoingCall]:
    """Either the reads or the writes of a session."""

    min_half: int
    unsent: OrderedDict[int, C] = field(default_factory=OrderedDict)
    in_flight: OrderedDict[int, C] = field(default_factory=OrderedDict)


class Outbox[C: OutgoingCall]:
    """The unanswered calls of one session. The times are those of the event loop."""

    def __init__(self, *, delays_few: bool = True) -> None:
        """`delays_few` is an argument of `Batching`."""
        self.batching: Final = Batching(delays_few=delays_few)
        """Observes all calls, and decides when writes are due."""
        self._read_batching = Batching(delays_few=delays_few)
        self._reads: _Lane[C] = _Lane(MIN_HALF_READS)
        self._writes: _Lane[C] = _Lane(MIN_HALF_WRITES)
        self.in_flight: Final[Mapping[int, C]] = ChainMap(
            self._reads.in_flight, self._writes.in_flight
        )
        self._renewals: dict[int, C] = {}
        self._large: dict[int, C] = {}
        self._large_under_way: set[int] = set()
        """Each of these calls occupies a place from its first part to its answer."""
        self._in_parts: _InParts[C] | None = None
        self._abandoned: dict[int, Callable[[Reply], None]] = {}
        self._ids = count(1)
        self._arriving = ReplyAssembly()

    @property
    def has_unsent(self) -> bool:
        return bool(self._reads.unsent or self._writes.unsent or self._renewals or self._large)

    @property
    def is_sending_parts(self) -> bool:
        return self._in_parts is not None

    @property
    def oldest_sent_at(self) -> float | None:
        """When the oldest call in flight was sent. None if no call is in flight."""
        reads, writes = self._reads.in_flight.values(), self._writes.in_flight.values()
        if reads and writes:
            return min(next(iter(reads)).sent_at, next(iter(writes)).sent_at)
        return next(iter(reads or writes)).sent_at if reads or writes else None

    def unsent(self) -> tuple[C, ...]:
        """Return the calls that the node cannot have executed."""
        homes = self._large, self._renewals, self._writes.unsent, self._reads.unsent
        return tuple(pending for home in homes for pending in home.values())

    def __contains__(self, pending: C) -> bool:
        """Return whether the call waits for a batch or for its answer here."""
        lane = self._writes if pending.is_write else self._reads
        return pending.home is lane.unsent or pending.home is lane.in_flight

    def submit(self, pending: C) -> bool:
        """Add a call. Returns whether `due` may have become earlier."""
        lane = self._writes if pending.is_write else self._reads
        if len(lane.in_flight) >= MAX_CALLS_IN_FLIGHT and is_renewal(pending.call):
            pending.move(self._renewals, next(self._ids))
            return True
        pending.move(lane.unsent, next(self._ids))
        return len(lane.unsent) == 1 or len(lane.unsent) % MIN_HALF_READS == 0

    def abandon(self, pending: C, on_reply: Callable[[Reply], None]) -> None:
        """If the write is in flight here, remove it, and pass its reply to `on_reply` later."""
        if pending.home is self._writes.in_flight:
            self._abandoned[pending.id] = on_reply
            pending.move(None)

    def due(self, now: float) -> float:
        """Return when to ask for the next message, unless a call or a response arrives before.

        A call that ends without an answer also makes room for others, so this may be too early.
        """
        reads, writes, due = self._reads, self._writes, math.inf
        if not (reads.unsent or writes.unsent or self._renewals or self._large):
            return due
        if reads.unsent and len(reads.in_flight) < MAX_CALLS_IN_FLIGHT:
            due = self._read_batching.due(len(reads.unsent), len(reads.in_flight), reads.min_half)
        if writes.unsent and len(writes.in_flight) < MAX_CALLS_IN_FLIGHT:
            running = len(reads.in_flight) + len(writes.in_flight)
            due = min(due, self.batching.due(len(writes.unsent), running, writes.min_half))
        return now + _CHECK_SECONDS if due == math.inf else due

    def next_message(self, now: float) -> bytes:
        """Return the next SessionRequest in serialized form. Empty if there is nothing to send."""
        message = b""
        if self._renewals:
            message = self._take(list(self._renewals.values()), now)
        # The result is empty if all calls of a message have ended or are large. Others may follow.
        while not message and (self._reads.unsent or self._writes.unsent) and self.due(now) <= now:
            message = self._take(self._next_batch(), now)
        part = self._next_part(now) if self._large or self._in_parts else None
        # The concatenation of two serialized messages is a message with the fields of both.
        return message if part is None else message + SessionRequest(part=part).SerializeToString()

    def receive(self, response: SessionResponse, now: float) -> Iterator[tuple[C, Reply]]:
        """Yield the calls that the response answers, with their replies."""
        newest = newest_read = -math.inf
        reads, writes = self._reads.in_flight, self._writes.in_flight
        for reply in self._arriving.replies_of(response):
            call = reply.id
            if pending := reads.get(call):
                newest_read = max(newest_read, pending.sent_at)
            elif pending := writes.get(call) or self._large.get(call):
                newest = max(newest, pending.sent_at)
            else:
                if on_reply := self._abandoned.pop(call, None):
                    on_reply(reply)
                continue
            pending.move(None)
            yield pending, reply
        if newest_read > 0:
            self._read_batching.note_answers(newest_read, now)
        if (newest := max(newest, newest_read)) > 0:
            self.batching.note_answers(newest, now)

    def _next_batch(self) -> list[C]:
        """Return the oldest calls of each lane that has room, in the order of their submission."""
        calls: list[C] = []
        for lane in (self._reads, self._writes):
            if lane.unsent and len(lane.in_flight) < MAX_CALLS_IN_FLIGHT:
                size = batch_size(len(lane.unsent) + len(lane.in_flight), lane.min_half)
                oldest = list(islice(lane.unsent.values(), size))
                calls = sorted(calls + oldest, key=attrgetter("id")) if calls else oldest
        return calls

    def _take(self, calls: list[C], now: float) -> bytes:
        """Serialize as many calls as fit into a message. They are then in flight."""
        fields: list[bytes] = []
        size, reads_before = 0, len(self._reads.in_flight)
        for pending in calls[: limits.MAX_MESSAGE_CALLS]:
            if pending.future.done() or pending.deadline <= now:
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
            pending.move((self._writes if pending.is_write else self._reads).in_flight, pending.id)
            pending.mark_sent(now)
            fields += (element_header(len(data)), data)
        if fields:
            self.batching.note_batch(now)
        if len(self._reads.in_flight) > reads_before:
            self._read_batching.note_batch(now)
        return b"".join(fields)

    def _next_part(self, now: float) -> CallPart | None:
        if self._in_parts is None and self._large:
            self._large_under_way = {one for one in self._large_under_way if one in self.in_flight}
            if len(self._large_under_way) < limits.MAX_LARGE_CALLS:
                pending = next(iter(self._large.values()))
                pending.prepare(now)
                self._large_under_way.add(pending.id)
                data = pending.call.SerializeToString()
                self._in_parts = _InParts(pending, pending.id, data, now)
        if (call := self._in_parts) is None:
            return None
        if call.id not in self._large:  # It was already answered, has expired, or was cancelled.
            self._in_parts = None
            return CallPart(id=call.id, abandoned=True)
        start, end = call.sent_bytes, call.sent_bytes + call.part_bytes(now)
        part = CallPart(id=call.id, data=call.data[start:end])
        if not start:
            part.total_bytes = len(call.data)
        call.sent_bytes = end
        if end >= len(call.data):
            self._in_parts, pending = None, call.pending
            pending.move((self._writes if pending.is_write else self._reads).in_flight, pending.id)
            pending.mark_sent(now)
        return part
