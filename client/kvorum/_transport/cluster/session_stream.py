"""A session: one stream that carries calls to one node.

A message costs the client and the node about as much as twenty calls in it. Calls are therefore
collected:

- If all calls of the last message are answered, a new call is sent at once, together with the
  others of the same iteration of the event loop.
- Otherwise new calls wait until this is so, but at most for SEND_INTERVAL_SECONDS, so that a slow
  call does not delay the others.
- Many calls travel in two halves, so that the client handles the replies to one half while the node
  executes the other. Calls stop waiting when they are about half of all unanswered calls.
- The session of a partition gets only a small share of the calls, so these rules would give it many
  small messages. It sends no halves, because the other partitions keep the client busy. If it has
  at least MIN_BUSY_CALLS, new calls wait up to twice as long as answers usually take.
- If flow control delays a message, the next calls wait for it.
- A call above limits.MAX_BATCH_BYTES is sent in parts (parts.py), one with each message, so that
  small calls do not wait for all of it.

Before a long message, the session asks the node for empty responses (kv.proto: keep_alive).

A session makes no decisions. It reports messages of the node to its owner. When it ends, the owner
handles the calls that are still unanswered.
"""

import asyncio
import math
from collections.abc import Iterator, Sequence
from itertools import chain, count, islice
from typing import Final, Protocol

import grpc.aio

from kvorum import limits
from kvorum._shared.framing import ReplyAssembly, element_header
from kvorum._shared.namespaces import DEFAULT_GROUP, METADATA, stream_metadata
from kvorum._shared.network.relaying import WANTS_FORWARDING, addressed_to
from kvorum._transport.cluster.parts import LargeCalls
from kvorum._transport.pending import PendingCall
from kvorum.errors import Unavailable
from kvorumpb.v1.kv_pb2 import Leadership, Reply, SessionRequest, SessionResponse

SEND_INTERVAL_SECONDS: Final = 0.004
MIN_HALF_READS: Final = 32
MIN_HALF_WRITES: Final = 64
"""Fewer calls are not worth a message of their own. A message with writes costs more, because each
node syncs its log for it."""
MIN_BUSY_CALLS: Final = 8
MAX_BUSY_INTERVAL_SECONDS: Final = 2.0

_LONG_MESSAGE_BYTES: Final = 32 * limits.KIB
"""Before a longer message, the session asks for empty responses, which prevent pings. At 100
kbit/s, a ping that waits behind such a message could time out."""
_KEEP_ALIVE: Final = SessionRequest(keep_alive=True).SerializeToString()
_KEEP_ALIVE_REPEAT_SECONDS: Final = 30.0
"""How often the request for empty responses is repeated. After each request, the node sends them
for at least twice this time."""
PATH_CHECK_SECONDS: Final = 0.5
"""The pause between the empty messages to a silent node."""

METHOD: Final = "/kvorumpb.v1.KV/Session"


def check_group(address: str, wanted: int, reported: int) -> None:
    """Raise Unavailable unless a stream has the wanted group. Old nodes always serve `default`."""
    if (reported or DEFAULT_GROUP) != wanted:
        raise Unavailable(
            f"{address} has answered for another namespace: its version may be too old for"
            f" namespaces, or a proxy may remove the metadata {METADATA}"
        )


class SessionOwner(Protocol):
    """Receives the messages of the node."""

    def on_leadership(self, session: "SessionStream", leadership: Leadership) -> None: ...

    def on_reply(self, session: "SessionStream", pending: PendingCall, reply: Reply) -> None: ...


class SessionStream:
    """Sends calls to a node, and receives the answers."""

    def __init__(
        self,
        address: str,
        member: str,
        channel: grpc.aio.Channel,
        owner: SessionOwner,
        ids: "count[int]",
        *,
        group: int = DEFAULT_GROUP,
        is_partition: bool = False,
        wants_forwarding: bool = False,
    ) -> None:
        self.metadata: Final = (
            *addressed_to(member),
            *stream_metadata(group),
            *([WANTS_FORWARDING] if wants_forwarding else []),
        )
        self.is_partition: Final = is_partition
        self._answer_seconds = 0.0
        """A moving average of the time until calls are answered. Only for a partition."""
        self.group: Final = group
        self.address: Final = address
        self.member: Final = member
        """The member to which the node at `address` relays the stream. Empty: it answers itself."""
        self.unsent: Final[dict[int, PendingCall]] = {}
        self.in_flight: Final[dict[int, PendingCall]] = {}
        self.is_open = False
        """True after the first message of the node. Calls are not sent before."""
        self.leadership = Leadership()
        """The last message of the node about the leader."""
        self.knows_namespaces = False
        self._owner = owner
        self._ids = ids
        self._loop = asyncio.get_running_loop()
        self._stream = channel.stream_stream(
            METHOD, request_serializer=bytes, response_deserializer=SessionResponse.FromString
        )(metadata=self.metadata)
        self._wake = asyncio.Event()
        self._large = LargeCalls(self.in_flight, wake=self._wake.set)
        self._arriving = ReplyAssembly()
        self._sent_at = 0.0
        self._written_at = 0.0
        self.heard_at = 0.0
        """When the node last sent a message, by the clock of the event loop."""
        self.used_at = self._loop.time()
        """When the session was opened, or a call last used the blocking session to the same
        node."""
        self._owed_since: float | None = None
        """Since when the node owes an answer to calls that this session does not track, such as
        stale reads that went to another node. None after the next message of the node."""
        self._awaited: set[int] = set()
        """The unanswered calls of the last message."""
        self._must_write = False
        self._given_up = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0
        self._grace: asyncio.TimerHandle | None = None

    def submit(self, pending: PendingCall) -> None:
        """Send the call as soon as the rules above allow it."""
        pending.move(self.unsent, next(self._ids))
        # After the first call, the writer is awake or has set its timer. It is woken again from
        # time to time, because the calls may have become a half.
        unsent = len(self.unsent)
        if unsent == 1 or unsent % MIN_HALF_READS == 0:
            self._wake.set()

    def silent_for(self) -> float:
        """Return for how many seconds the node has owed an answer without sending anything.

        This also applies if the node does not accept the next part of a large call.
        """
        if self._owed_since is not None:
            since = self._owed_since
        elif self.in_flight:
            since = next(iter(self.in_flight.values())).sent_at
        elif self._large.is_sending:
            since = self._written_at
        else:
            return 0.0
        return self._loop.time() - max(self.heard_at, since)

    def check_path(self) -> None:
        """Send a message, even an empty one, unless one was sent recently.

        TCP notices a broken path only while it has data to deliver, and then ends the stream
        (channels.py). A node that is only slow keeps the stream, because its kernel acknowledges
        the data. That matters for writes: only their first answer has all results.
        """
        if self._loop.time() > self._written_at + PATH_CHECK_SECONDS:
            self._must_write = True
            self._wake.set()

    def note_owed(self, since: float) -> None:
        """Record that the node has owed an answer since this time, to a call tracked elsewhere."""
        if self._owed_since is None:
            self._owed_since = since

    def release_stale_reads(self) -> tuple[PendingCall, ...]:
        """Return the reads that another node may answer. This node still owes an answer."""
        given = tuple(pending for pending in self.in_flight.values() if pending.any_node)
        if given:
            self.note_owed(given[0].sent_at)
        return given + tuple(pending for pending in self.unsent.values() if pending.any_node)

    @property
    def is_idle(self) -> bool:
        """True if the session has no calls."""
        return not (self.unsent or self.in_flight or self._large.waiting)

    def unexecuted_calls(self) -> Iterator[PendingCall]:
        """Return the calls that the node cannot have executed."""
        return chain(tuple(self.unsent.values()), tuple(self._large.waiting.values()))

    def retire(self, *, grace_seconds: float) -> None:
        """Send no more calls. End when all calls are answered, or after the grace period."""
        self._given_up = True
        self._wake.set()
        if self._grace is None:
            self._grace = self._loop.call_later(grace_seconds if self.in_flight else 0, self.abort)

    def abort(self) -> None:
        """End the stream at once."""
        self._given_up = True
        self._stream.cancel()

    async def run(self) -> Exception | None:
        """Run until the stream ends. Return the reason; None if the client has ended it.

        After `abort`, this raises CancelledError, because gRPC does so for streams that this side
        cancels.
        """
        writer = asyncio.create_task(self._write(), name=f"kvorum writer to {self.address}")
        cause: Exception | None = ConnectionResetError(f"{self.address} ended the stream")
        try:
            while isinstance(response := await self._stream.read(), SessionResponse):
                self._receive(response)
        except Unavailable as error:  # the node is in another cluster, or too old
            cause = error.with_traceback(None)
            self.is_open = False
        except grpc.aio.AioRpcError as error:
            cause = error.with_traceback(None)  # its frames refer to the stream (forks.py)
        finally:
            for timer in (
                self._timer,
                self._grace,
            ):  # they refer to the stream (forks.py)
                if timer is not None:
                    timer.cancel()
            self._stream.cancel()
            writer.cancel()
            await asyncio.wait([writer])
        return None if self._given_up else cause

    def _receive(self, response: SessionResponse) -> None:
        if self.is_open and not response.replies and not response.ListFields():
            return  # This only prevents pings. A leader that is cut off sends it, too.
        self.heard_at = self._loop.time()
        self._owed_since = None
        if response.HasField("leadership") or not self.is_open:
            check_group(self.address, self.group, response.leadership.group)
            self.knows_namespaces = bool(response.leadership.group)
            self.is_open, self.leadership = True, Leadership()
            self.leadership.CopyFrom(response.leadership)  # a reference would keep the replies
            self._owner.on_leadership(self, response.leadership)
        replies: Sequence[Reply] = response.replies
        if response.HasField("part") and (reply := self._arriving.take(response.part)) is not None:
            replies = (*replies, reply)
        if self.is_partition and replies and (first := self.in_flight.get(replies[0].id)):
            self._answer_seconds += (self.heard_at - first.sent_at - self._answer_seconds) / 4
        for reply in replies:
            call = reply.id
            self._awaited.discard(call)
            pending = self.in_flight.get(call) or self._large.waiting.get(call)
            if pending is not None:
                pending.move(None)
                self._owner.on_reply(self, pending, reply)
        if self.unsent or self._large.waiting:
            self._wake.set()

    async def _write(self) -> None:
        ask_again_at = -math.inf
        try:
            while not self._given_up:
                message = self._next_message()
                if len(message) > _LONG_MESSAGE_BYTES and self._loop.time() >= ask_again_at:
                    ask_again_at = self._loop.time() + _KEEP_ALIVE_REPEAT_SECONDS
                    await self._stream.write(_KEEP_ALIVE)
                if message or self._must_write:
                    await self._stream.write(message)
                    self._written_at, self._must_write = self._loop.time(), False
                else:
                    self._wake.clear()
                    await self._wake.wait()
            await self._stream.done_writing()
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            # The stream has ended. The reader gets the reason.
            return

    def _next_message(self) -> bytes:
        """Return the next SessionRequest in serialized form.

        Empty if there is nothing to send. The writer is woken when this changes.
        """
        if not self.is_open:
            return b""
        now = self._loop.time()
        message = b""
        # The result is empty if all calls of a message are cancelled or large. Others may follow.
        while not message and self.unsent and self._may_send(now):
            message = self._next_calls(now)
        part = self._large.next_part(now)
        # The concatenation of two serialized messages is a message with the fields of both.
        return message if part is None else message + SessionRequest(part=part).SerializeToString()

    def _may_send(self, now: float) -> bool:
        """Return whether calls may be sent now. If not, set the timer that wakes the writer."""
        due = self._sent_at + SEND_INTERVAL_SECONDS
        if self.is_partition and len(self.unsent) + len(self.in_flight) >= MIN_BUSY_CALLS:
            due = max(due, self._sent_at + min(2 * self._answer_seconds, MAX_BUSY_INTERVAL_SECONDS))
        # Of an odd number of calls, the second half has one call less.
        if self._awaited and now < due and len(self.unsent) + 1 < self._full_message_calls():
            if self._timer is not None and self._timer_due > due:
                self._timer.cancel()  # It was set while the session was busy.
                self._timer = None
            if self._timer is None:
                self._timer, self._timer_due = self._loop.call_at(due, self._on_timer), due
            return False
        return True

    def _full_message_calls(self) -> int:
        """Return how many calls fill the next message: half of all, unless there are few."""
        if self.is_partition:
            return limits.MAX_MESSAGE_CALLS
        unanswered = len(self.unsent) + len(self.in_flight)
        minimum = MIN_HALF_WRITES if next(iter(self.unsent.values())).is_write else MIN_HALF_READS
        if unanswered < 2 * minimum:
            return 2 * minimum
        return min((unanswered + 1) // 2, limits.MAX_MESSAGE_CALLS)

    def _next_calls(self, now: float) -> bytes:
        """Serialize the calls of the next message."""
        fields: list[bytes] = []
        awaited: set[int] = set()
        size = 0
        for pending in tuple(islice(self.unsent.values(), self._full_message_calls())):
            if pending.future.done():
                pending.move(None)
                continue
            pending.prepare(now)
            data = pending.call.SerializeToString()
            if len(data) > limits.MAX_BATCH_BYTES:
                self._large.add(pending)
                continue
            size += len(data)
            if size > limits.MAX_BATCH_BYTES:
                break
            pending.move(self.in_flight, pending.id)
            pending.sent, pending.sent_at = True, now
            awaited.add(pending.id)
            fields += (element_header(len(data)), data)
        if awaited:
            self._sent_at, self._awaited = now, awaited
        return b"".join(fields)

    def _on_timer(self) -> None:
        self._timer = None
        self._wake.set()
