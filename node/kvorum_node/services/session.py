"""One session stream: receives calls, tracks them until they are answered, and sends the replies.

Calls and replies above limits.MAX_BATCH_BYTES are sent in parts. Each message contains at most one
part, next to small calls or replies, so a large value does not delay the others. Calls reserve
memory (budget.py) until they are answered, and replies until they are written.

Rules:

- A call is pending until its reply was written. If a client does not read its replies, the node
  soon stops reading its calls.
- Without memory, a small message is refused. A larger one waits, and its stream is not read
  meanwhile: receiving its retries would take the time that the node needs to free memory.
- A reply to a read is built when there is room for it in a message. If it has to wait for memory,
  it is discarded and built again later.
- When the session ends, it releases all its reservations.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from kvorum import limits
from kvorum._shared.framing import element_header
from kvorum._shared.operations import is_renewal
from kvorum._shared.status import to_status
from kvorum.errors import InvalidArgument, KvorumError, LimitExceeded, Overloaded, Unavailable
from kvorum_node.access.authorizer import Caller
from kvorum_node.budget import RETRY_DELAY_MS, SMALL_BYTES, Reservation, Share, give_up
from kvorum_node.node import Node
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId
from kvorum_node.requests.message import Answer, Emit, timeout_seconds
from kvorum_node.requests.spreading import FEW_CALLS, Client
from kvorum_node.services.errors import Context
from kvorum_node.services.forwarder import Forwarder
from kvorum_node.unknown_fields import is_all_known
from kvorumpb.v1.kv_pb2 import Call, CallPart, Leadership, Reply, SessionRequest, SessionResponse

PART_TIMEOUT_SECONDS = limits.MAX_CALL_TIMEOUT_MS / 1000
"""The timeout for the next part of a call, and for a reply that waits for memory."""

_CALL_BYTES = limits.KIB
"""The memory of a pending call besides its data."""
_MAX_COPIES_BYTES = 4 * limits.MIB
"""A write is copied into a command and a log entry. Large calls reach the log two at a time."""

FILL_SECONDS = 0.005
"""After this time, no more replies are added to a message, so that other sessions get a turn."""

KEEP_ALIVE_SECONDS = 2.0
_MAX_KEEP_ALIVE_SECONDS = 60.0
"""See SessionRequest.keep_alive in kv.proto."""

_MAX_REFUSED = 64
"""How many refused calls a session remembers, to ignore their remaining parts. A part of an older
refused call gets another error reply."""


class ServerSession:
    """Serves one stream: `take` receives its messages, and `write` sends the replies."""

    def __init__(
        self,
        node: Node,
        context: Context,
        caller: Caller | None = None,
        group: GroupId = DEFAULT_GROUP,
        forwarder: Forwarder | None = None,
    ) -> None:
        """The stream belongs to `group`. Without a `forwarder`, a follower refuses all writes."""
        self._forwarder = forwarder
        self._group = group
        self._node = node
        self._client = Client()
        self._now = asyncio.get_running_loop().time
        self._caller = caller
        self._context = context
        self._pending = 0
        self._arriving = Assembly(node.admission.calls, whole=self._start, refuse=self._refuse)
        self._has_work = asyncio.Event()
        self._replies = _Replies(node.admission.replies, wake=self._has_work.set)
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
        if request.keep_alive and self._keep_alive_timer is None:
            self._keep_alive()
        if request.HasField("part"):
            self._arriving.take(request.part)
        budget, copies = self._node.admission.calls, min(2 * len(message), _MAX_COPIES_BYTES)
        size = len(message) + copies + len(request.calls) * _CALL_BYTES
        # The memory of incomplete calls is released only if the stream is read.
        may_wait = len(message) > SMALL_BYTES and self._arriving.is_empty
        if request.calls and may_wait and not budget.has_room(size):
            seconds = min(timeout_seconds(call.timeout_ms) for call in request.calls)
            del request
            await self._admit_later(message, size, seconds)
        elif request.calls:
            try:
                self._admit(request, message, budget.reserve(size))
            except Overloaded as error:
                self._admit_renewals(request, error)

    async def wait_for_room(self) -> None:
        """Wait until the next message may be read."""
        if size_bytes := self._refused_bytes:
            self._refused_bytes, calls = 0, self._node.admission.calls
            with suppress(Overloaded):
                (await calls.acquire(size_bytes, timeout_seconds=PART_TIMEOUT_SECONDS)).release()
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
            response = SessionResponse(leadership=self._leadership)
            with pacer:
                answered = self._replies.fill(response)
            if not (self._must_send or response.replies or response.HasField("part")):
                if self._replies.has_small_replies:
                    await asyncio.sleep(0)
                elif not self._replies.is_empty:  # a reply waits for memory
                    self._has_work.clear()
                    await self._has_work.wait()
                continue
            self._leadership, self._must_send, self._is_writing = None, False, True
            await self._context.write(response)
            del response  # An idle session must not keep its last message in memory.
            self._replies.release_message()
            self._is_writing = False
            self._pending -= answered
            if self._pending < limits.MAX_SESSION_CALLS // 2:
                self._drained.set()

    def _keep_alive(self) -> None:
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
        for call in request.calls if waited else ():
            call.timeout_ms = max(1, int((timeout_seconds(call.timeout_ms) - waited) * 1000))
        if request.calls[0].source:  # Check this first, because forwarding sets it too.
            self._replies.may_wait = False
        elif len(request.calls) <= FEW_CALLS:
            self._advise()
        self._start(request.calls[:], reservation, known=known)

    def _start(
        self, calls: Sequence[Call], reservation: Reservation, *, known: bool = False
    ) -> None:
        emit = self._emit_and_release(reservation, len(calls))
        self._pending += len(calls)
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


@dataclass(slots=True)
class _ArrivingCall:
    buffer: bytearray
    reservation: Reservation
    timer: asyncio.TimerHandle
    received: int = 0


class Assembly:
    """Assembles the calls of one stream that are received in parts."""

    def __init__(
        self,
        budget: Share,
        *,
        whole: Callable[[list[Call], Reservation], None],
        refuse: Callable[[int, KvorumError], None],
    ) -> None:
        """Begin without calls.

        Args:
            whole: called with each complete call and its reservation.
            refuse: called with the ID of each refused call and the reason.
        """
        self._budget = budget
        self._whole = whole
        self._refuse = refuse
        self._calls: dict[int, _ArrivingCall] = {}
        self._refused = deque[int](maxlen=_MAX_REFUSED)

    @property
    def is_empty(self) -> bool:
        return not self._calls

    def take(self, part: CallPart) -> None:
        """Add a part to its call. The first part decides whether the call is admitted."""
        call = self._calls.get(part.id)
        if part.abandoned:
            self._forget(part.id)
        elif call is None:
            if part.total_bytes or part.id not in self._refused:
                self._begin(part)
        elif part.total_bytes:
            self._drop(part.id, InvalidArgument(f"the call {part.id} has two first parts"))
        else:
            self._add(call, part)

    def close(self) -> None:
        """Discard all incomplete calls."""
        for call in tuple(self._calls):
            self._forget(call)

    def _begin(self, part: CallPart) -> None:
        total = part.total_bytes
        try:
            if not total:
                raise InvalidArgument(f"the first part of the call {part.id} has no total_bytes")
            if total > limits.MAX_MESSAGE_BYTES:
                raise LimitExceeded(
                    f"a call has {total} bytes; at most {limits.MAX_MESSAGE_BYTES} are allowed",
                    limit="MAX_MESSAGE_BYTES",
                    maximum=limits.MAX_MESSAGE_BYTES,
                    actual=total,
                )
            # Each call reserves a minimum, because many small calls could also use too much memory.
            reservation = self._budget.reserve(max(total, limits.MAX_BATCH_BYTES))
        except KvorumError as error:
            if total > len(part.data):
                self._refused.append(part.id)
            self._refuse(part.id, error)
            return
        call = _ArrivingCall(bytearray(total), reservation, self._start_timer(part.id))
        self._calls[part.id] = call
        self._add(call, part)

    def _add(self, call: _ArrivingCall, part: CallPart) -> None:
        data = part.data
        end = call.received + len(data)
        if end > len(call.buffer):
            excess = f"the call {part.id} is larger than its total_bytes, {len(call.buffer)}"
            self._drop(part.id, InvalidArgument(excess))
            return
        call.buffer[call.received : end] = data
        call.received = end
        call.timer.cancel()
        if end < len(call.buffer):
            call.timer = self._start_timer(part.id)
            return
        del self._calls[part.id]
        try:
            complete = Call.FromString(call.buffer)  # type: ignore[arg-type]  # protobuf accepts any buffer
        except DecodeError:
            call.reservation.release()
            self._refuse(
                part.id, InvalidArgument(f"the parts of the call {part.id} are not a Call")
            )
            return
        call.buffer = bytearray()  # the call has its own copy, and more parts may follow
        complete.id = part.id
        self._whole([complete], call.reservation)

    def _start_timer(self, call: int) -> asyncio.TimerHandle:
        loop = asyncio.get_running_loop()
        return loop.call_later(PART_TIMEOUT_SECONDS, self._expire, call)

    def _expire(self, call: int) -> None:
        late = f"no further part of the call {call} has arrived for {PART_TIMEOUT_SECONDS:g} s"
        self._drop(call, Unavailable(late))

    def _drop(self, call: int, error: KvorumError) -> None:
        self._forget(call)
        self._refuse(call, error)

    def _forget(self, call: int) -> None:
        forgotten = self._calls.pop(call, None)
        if forgotten is not None:
            forgotten.timer.cancel()
            forgotten.reservation.release()


@dataclass(slots=True)
class _LargeReply:
    """A reply that is sent in parts or waits. Either it has its data, or `make` builds it."""

    id: int
    size_bytes: int
    make: Callable[[], Reply | None] | None = None
    data: bytes = b""
    sent: int = 0
    reservation: Reservation | None = None


class _Replies:
    """The replies that one stream has to send. Large replies are sent one after the other."""

    def __init__(self, budget: Share, *, wake: Callable[[], None]) -> None:
        """`wake` is called when `fill` may have something to send again."""
        self._budget = budget
        self._wake = wake
        self.may_wait = True
        """Whether a reply waits for memory. On the stream of a forwarding node, it would hold up
        the replies for other clients, so it is refused like that of a unary call."""
        self._built: deque[bytes] = deque()
        """Replies that already use memory. They are sent before further reads begin."""
        self._unsent = budget.take(0)
        """For `_built`, and for the message that is being written."""
        self._message_bytes = 0
        self._is_closed = False
        self._small: deque[Iterator[Answer]] = deque()
        self._large: deque[_LargeReply] = deque()
        """The first reply is being sent, or waits for memory."""
        self._memory: asyncio.Future[Reservation] | None = None

    @property
    def is_empty(self) -> bool:
        return not self.has_small_replies and not self._large

    @property
    def has_small_replies(self) -> bool:
        """Whether there are small replies left to send."""
        return bool(self._built or self._small)

    def add(self, answers: Iterable[Answer]) -> None:
        if self._is_closed:
            deque(answers, maxlen=0)  # Taking the reads releases the memory of their calls.
        elif isinstance(answers, list) and not any(map(callable, answers)):
            size = 0
            for reply in answers:
                data = reply.SerializeToString()
                if len(data) > limits.MAX_BATCH_BYTES:
                    self._add_large(reply, reply.id, data)
                else:
                    self._built.append(data)
                    size += len(data)
            self._unsent.resize(self._unsent.size_bytes + size)
        else:
            self._small.append(iter(answers))

    def fill(self, response: SessionResponse) -> int:
        """Add the next replies to the message. Returns how many replies it completes."""
        now = asyncio.get_running_loop().time
        size, until, small = 0, now() + FILL_SECONDS, self._small
        fields: list[bytes] = []
        while self._built and size < limits.MAX_BATCH_BYTES:
            data = self._built.popleft()
            size += len(data)
            fields += (element_header(len(data)), data)
        counted = size
        while small and size < limits.MAX_BATCH_BYTES:
            answer = next(small[0], None)
            if answer is None:
                small.popleft()
                continue
            reply = answer() if callable(answer) else answer
            if reply is None:
                break  # the read takes long, and its reply will be added later
            data = reply.SerializeToString()  # `ByteSize` would cost as much
            total = size + len(data)
            is_short = total > SMALL_BYTES and not self._budget.has_room(total)
            if len(data) > (
                SMALL_BYTES if is_short and callable(answer) else limits.MAX_BATCH_BYTES
            ):
                self._add_large(answer, reply.id, data)
                break  # building it took a while, so send the small replies first
            size = total
            fields += (element_header(len(data)), data)
            if is_short or now() >= until:
                break
        self._message_bytes = size
        self._unsent.resize(self._unsent.size_bytes + size - counted)
        response.MergeFromString(b"".join(fields))
        completed = self._fill_part(response)
        return len(response.replies) + completed

    def release_message(self) -> None:
        """Release the memory of the last message, which has been written."""
        self._unsent.resize(self._unsent.size_bytes - self._message_bytes)

    def close(self) -> None:
        """Release all reservations."""
        self._is_closed, self._message_bytes = True, 0
        give_up(self._memory)
        self._memory = None
        for large in self._large:
            if large.reservation is not None:
                large.reservation.release()
        self._large.clear()
        self._built.clear()
        self._unsent.release()
        while self._small:
            self.add(self._small.popleft())

    def _add_large(self, answer: Answer, call: int, data: bytes) -> None:
        large = _LargeReply(call, len(data))
        if isinstance(answer, Reply):  # the reply to a write cannot be built again
            large.data, large.reservation = data, self._budget.take(len(data))
        else:
            large.make = answer
            if not self._large and len(data) > limits.MAX_BATCH_BYTES:
                with suppress(Overloaded):  # the reply is built again when there is memory
                    large.reservation, large.data = self._budget.reserve(len(data)), data
        self._large.append(large)

    def _fill_part(self, response: SessionResponse) -> int:
        """Add the next part of the first large reply. Returns 1 if this part completes the reply,
        else 0.
        """
        if not self._large:
            return 0
        large = self._large[0]
        if large.reservation is None and not self._build(large):
            return 0
        response.part.id = large.id
        response.part.data = large.data[large.sent : large.sent + limits.MAX_PART_BYTES]
        if not large.sent:
            response.part.total_bytes = len(large.data)
        large.sent += limits.MAX_PART_BYTES
        if large.sent < len(large.data):
            return 0
        assert large.reservation is not None  # noqa: S101 - a reply with data has a reservation
        large.reservation.release()
        self._large.popleft()
        return 1

    def _build(self, large: _LargeReply) -> bool:
        """Build the first reply again if there is memory. Returns whether it is sent in parts now.

        `wake` is called when the memory is reserved. A reply that needs no parts joins the small
        ones. A read that takes long now adds its reply later.
        """
        if self._memory is None:
            seconds = PART_TIMEOUT_SECONDS if self.may_wait else 0
            self._memory = self._budget.wait(large.size_bytes, timeout_seconds=seconds)
            self._memory.add_done_callback(lambda _: self._wake())
        if not self._memory.done():
            return False
        memory, self._memory = self._memory, None
        self._large.popleft()
        if isinstance(error := memory.exception(), Overloaded):
            self.add([Reply(id=large.id, error=to_status(error, retry_delay_ms=RETRY_DELAY_MS))])
            return False
        assert large.make is not None  # noqa: S101 - only a read waits
        with memory.result():  # The reply reserves its own size, which may have changed.
            if (reply := large.make()) is None:
                return False
            data = reply.SerializeToString()
            if len(data) <= limits.MAX_BATCH_BYTES:
                self.add([reply])
                return False
            large.data, large.reservation = data, self._budget.take(len(data))
        self._large.appendleft(large)
        return True
