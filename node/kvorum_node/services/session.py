"""One session stream: receives calls, tracks them until they are answered, and sends the replies.

Calls and replies above limits.MAX_BATCH_BYTES are sent in parts. Each message contains at most one
part, next to small calls or replies, so a large value does not delay the others. Calls reserve
memory (budget.py) until they are answered, and replies until they are written. assembly.py joins
the parts of calls, and session_replies.py holds the replies.

Rules:

- A call is pending until its reply was written. If a client does not read its replies, the node
  soon stops reading its calls.
- Without memory, a small message is refused. A larger one waits, and its stream is not read
  meanwhile: receiving its retries would take the time that the node needs to free memory.
- When the session ends, it releases all its reservations.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from kvorum import limits
from kvorum._base.protocol.namespaces import group_reference
from kvorum._base.protocol.operations import is_renewal
from kvorum._base.protocol.status import to_status
from kvorum._transport.session.stream import LONG_MESSAGE_BYTES
from kvorum.errors import KvorumError, Overloaded
from kvorum_node.access.authorizer import Caller
from kvorum_node.budget import RETRY_DELAY_MS, SMALL_BYTES, Reservation
from kvorum_node.node import Node
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId
from kvorum_node.requests.message import Answer, Emit, timeout_seconds
from kvorum_node.requests.spreading import FEW_CALLS, Client
from kvorum_node.services.assembly import Assembly
from kvorum_node.services.errors import Context
from kvorum_node.services.forwarder import Forwarder
from kvorum_node.services.sampling import Sample
from kvorum_node.services.session_replies import MAX_WAIT_SECONDS, Replies
from kvorum_node.unknown_fields import is_all_known
from kvorumpb.v1.kv_pb2 import Call, Leadership, Reply, SessionRequest, SessionResponse

_CALL_BYTES = limits.KIB
"""The memory of a pending call besides its data."""
_MAX_COPIES_BYTES = 4 * limits.MIB
"""A write is copied into a command and a log entry. Large calls reach the log two at a time."""

KEEP_ALIVE_SECONDS = 2.0
_MAX_KEEP_ALIVE_SECONDS = 60.0
"""See SessionRequest.keep_alive in kv.proto."""


class ServerSession:
    """Serves one stream: `take` receives its messages, and `write` sends the replies."""

    def __init__(
        self,
        node: Node,
        context: Context,
        caller: Caller | None = None,
        group: GroupId = DEFAULT_GROUP,
        forwarder: Forwarder | None = None,
        *,
        samples: Sequence[Sample] = (),
        shows_life: bool = False,
    ) -> None:
        """The stream belongs to `group`. Without a `forwarder`, a follower refuses all writes.

        With `shows_life`, long responses are announced (kv.proto: next_bytes).
        """
        self._shows_life = shows_life
        self._forwarder = forwarder
        self._samples = samples
        self._group = group
        self._node = node
        self._client = Client()
        self._now = asyncio.get_running_loop().time
        self._caller = caller
        self._context = context
        self._pending = 0
        self._arriving = Assembly(node.admission.calls, whole=self._start, refuse=self._refuse)
        self._has_work = asyncio.Event()
        self._replies = Replies(node.admission.replies, wake=self._has_work.set)
        self._leadership: Leadership | None = None
        """The information about the leader that the next message will contain."""
        self._announced: Leadership | None = None
        self._heard_at = 0.0
        self._keep_alive_timer: asyncio.TimerHandle | None = None
        self._must_send = False
        """True if the next message is sent even if it has no replies."""
        self._is_writing = False
        self._refused_bytes = 0
        """The size of the last message, if it could not even wait for memory."""
        self._ending = False
        self._error: KvorumError | None = None
        self._drained = asyncio.Event()
        self._drained.set()

    @property
    def has_calls(self) -> bool:
        return self._pending > 0

    def announce(self, leadership: Leadership) -> None:
        """Send the client the leader and the addresses of the members, unless it has them."""
        if leadership != self._announced:
            self._announced = self._leadership = leadership
            self._must_send = True
            self._has_work.set()

    def end(self, error: KvorumError) -> None:
        """Let `write` raise the error as soon as all calls are answered."""
        self._error = error
        self._has_work.set()

    async def take(self, message: bytes) -> None:
        """Start the calls of a SessionRequest. Call `wait_for_room` before the next one."""
        request = SessionRequest.FromString(message)
        self._heard_at = self._now()
        if request.keep_alive:
            self._keep_alive()
        calls_bytes = len(message)
        if request.HasField("part"):
            self._arriving.take(request.part)
            calls_bytes -= len(request.part.data)
        if not (calls := request.calls[:]):
            return
        budget, copies = self._node.admission.calls, min(2 * calls_bytes, _MAX_COPIES_BYTES)
        size = len(message) + copies + len(calls) * _CALL_BYTES
        # The memory of incomplete calls is released only if the stream is read.
        if len(message) > SMALL_BYTES and self._arriving.is_empty and not budget.has_room(size):
            seconds = min(timeout_seconds(call.timeout_ms) for call in calls)
            del request, calls
            await self._admit_later(message, size, seconds)
        else:
            try:
                self._admit(request, message, budget.reserve(size))
            except Overloaded as error:
                self._admit_renewals(request, error)

    async def wait_for_room(self) -> None:
        """Wait until the next message may be read."""
        if size_bytes := self._refused_bytes:
            self._refused_bytes, calls = 0, self._node.admission.calls
            with suppress(Overloaded):
                (await calls.acquire(size_bytes, timeout_seconds=MAX_WAIT_SECONDS)).release()
        if self._pending >= limits.MAX_SESSION_CALLS or (
            self._is_writing and self._node.admission.replies.is_exhausted
        ):
            self._drained.clear()
            await self._drained.wait()

    async def finish(self) -> None:
        """Wait until all calls are answered, and let `write` return after the last reply."""
        self._arriving.close()
        if self._pending:
            self._drained.clear()
            while self._pending:
                await self._drained.wait()
                self._drained.clear()
        self._ending = True
        self._has_work.set()

    def close(self) -> None:
        """Release all reservations when the stream has ended."""
        self._arriving.close()
        self._replies.close()
        if self._keep_alive_timer is not None:
            self._keep_alive_timer.cancel()

    async def write(self) -> None:
        """Send replies and leader changes as soon as flow control accepts a message."""
        pacer = self._node.replica.dispatcher.replies
        while True:
            while not self._must_send and self._replies.is_empty:
                if self._ending:
                    return
                if self._error is not None and not self._pending:
                    raise self._error
                self._has_work.clear()
                await self._has_work.wait()
            while pacer.is_spent:  # noqa: ASYNC110 - until an iteration has time
                await asyncio.sleep(0)
            with pacer:
                response, answered = self._replies.next_message()
            if self._leadership is not None:
                response += SessionResponse(leadership=self._leadership).SerializeToString()
            if not (self._must_send or response):
                if self._replies.has_small_replies:
                    await asyncio.sleep(0)
                elif not self._replies.is_empty:  # a reply waits for memory
                    self._has_work.clear()
                    await self._has_work.wait()
                continue
            self._leadership, self._must_send, self._is_writing = None, False, True
            if self._shows_life and len(response) > LONG_MESSAGE_BYTES:
                await self._context.write(
                    SessionResponse(next_bytes=len(response)).SerializeToString()
                )
            await self._context.write(response)
            del response  # An idle session must not keep its last message in memory.
            self._replies.release_message()
            self._is_writing = False
            self._pending -= answered
            if self._pending < limits.MAX_SESSION_CALLS // 2:
                self._drained.set()

    def _keep_alive(self) -> None:
        if self._keep_alive_timer is not None:
            self._keep_alive_timer.cancel()
        self._must_send, self._keep_alive_timer = True, None
        self._has_work.set()
        if self._now() < self._heard_at + _MAX_KEEP_ALIVE_SECONDS:
            loop = asyncio.get_running_loop()
            self._keep_alive_timer = loop.call_later(KEEP_ALIVE_SECONDS, self._keep_alive)

    async def _admit_later(self, message: bytes, size_bytes: int, seconds: float) -> None:
        """Start the calls when there is memory. Meanwhile, the message counts as an arrival."""
        admission, began = self._node.admission, self._now()
        try:
            with admission.arrivals.reserve(len(message)):
                reservation = await admission.calls.acquire(size_bytes, timeout_seconds=seconds)
        except Overloaded as error:
            self._admit_renewals(SessionRequest.FromString(message), error)
            self._refused_bytes = size_bytes
            return
        self._admit(SessionRequest.FromString(message), message, reservation, self._now() - began)

    def _admit_renewals(self, request: SessionRequest, error: Overloaded) -> None:
        """Refuse all calls that do not renew a lease."""
        for call in request.calls:
            if is_renewal(call) and len(data := call.SerializeToString()) <= SMALL_BYTES:
                # A copy does not keep the whole message in memory.
                reservation = self._node.admission.calls.take(len(data) + _CALL_BYTES)
                self._start([Call.FromString(data)], reservation)
            else:
                self._refuse(call.id, error)

    def _admit(
        self, request: SessionRequest, message: bytes, reservation: Reservation, waited: float = 0
    ) -> None:
        known = False
        if len(message) <= 2 * limits.MAX_BATCH_BYTES:  # The check would copy a large call.
            known = is_all_known(request, message)
            if not known:
                request = SessionRequest.FromString(message)
        calls = request.calls[:]
        for call in calls if waited else ():
            call.timeout_ms = max(1, int((timeout_seconds(call.timeout_ms) - waited) * 1000))
        if calls[0].source:  # Check this first, because forwarding sets it too.
            self._replies.may_wait = False
        elif len(calls) <= FEW_CALLS and self._client.may_get_advice(self._heard_at):
            self._advise()
        self._start(calls, reservation, known=known)

    def _start(
        self, calls: Sequence[Call], reservation: Reservation, *, known: bool = False
    ) -> None:
        emit = self._emit_and_release(reservation, len(calls))
        self._pending += len(calls)
        if self._samples and not calls[0].source:
            for sample in self._samples:
                emit = sample.follow(calls, group_reference(self._group), self._caller, emit)
        if known and self._forwarder is not None:
            calls = self._forwarder.forward_writes(self._group, calls, emit, self._caller)
        if calls:
            self._node.router.dispatch(self._group, calls, emit, known=known, caller=self._caller)

    def _advise(self) -> None:
        """Name a follower in the next message if the leader is busy."""
        replica, announced = self._node.replicas.get(self._group), self._announced
        if replica is None or not (replica.group.leads or self._forwarder):
            return
        if announced is None or not announced.term:  # the caller may not see the leader
            return
        if address := replica.spreader.advise(self._client, self._now()):
            self._leadership = Leadership(read_from=address)
            self._leadership.MergeFrom(announced)
            self._must_send = True

    def _refuse(self, call: int, error: KvorumError) -> None:
        self._pending += 1
        self._emit([Reply(id=call, error=to_status(error, retry_delay_ms=RETRY_DELAY_MS))])

    def _emit_and_release(self, reservation: Reservation, count: int) -> Emit:
        """Return a function that answers `count` calls and then releases the reservation."""
        admission = self._node.admission

        def count_down(answered: int) -> None:
            nonlocal count
            count -= answered
            if count <= 0:  # a long read is emitted more than once
                reservation.release()

        def on_demand(reads: Iterable[Answer]) -> Iterator[Answer]:
            taken = 0
            for read in reads:
                taken += 1
                yield read
            count_down(taken)
            if count > 0:
                reservation.move_to(admission.calls)

        def emit(answers: Iterable[Answer]) -> None:
            if isinstance(answers, list):
                count_down(len(answers))
                self._emit(answers)
            else:  # These reads wait for the client, which must not block the calls of others.
                reservation.move_to(admission.replies)
                self._emit(on_demand(answers))

        return emit

    def _emit(self, answers: Iterable[Answer]) -> None:
        self._replies.add(answers)
        self._has_work.set()
