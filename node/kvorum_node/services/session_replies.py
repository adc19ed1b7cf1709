"""The replies that a session stream has to send, and the memory that they reserve.

A reply to a read is built when there is room for it in a message. If it has to wait for memory, it
is discarded and built again later.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass

from kvorum import limits
from kvorum._base.protocol.status import to_status
from kvorum._transport.session.framing import element_header
from kvorum.errors import Overloaded
from kvorum_node.budget import RETRY_DELAY_MS, SMALL_BYTES, Reservation, Share, give_up
from kvorum_node.load import stalls
from kvorum_node.requests.message import Answer
from kvorumpb.v1.kv_pb2 import Reply, SessionResponse

MAX_WAIT_SECONDS = limits.MAX_CALL_TIMEOUT_MS / 1000
"""How long a session waits for memory."""

FILL_SECONDS = 0.005
"""After this time, no more replies are added to a message, so that other sessions get a turn."""


@dataclass(slots=True)
class _LargeReply:
    """A reply that is sent in parts or waits. Either it has its data, or `make` builds it."""

    id: int
    size_bytes: int
    make: Callable[[], Reply | None] | None = None
    data: bytes = b""
    sent: int = 0
    reservation: Reservation | None = None


class Replies:
    """The replies that one stream has to send. Large replies are sent one after the other."""

    def __init__(self, budget: Share, *, wake: Callable[[], None]) -> None:
        """`wake` is called when `next_message` may have something to send again."""
        self._budget = budget
        self._wake = wake
        self._now = asyncio.get_running_loop().time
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
        return not (self._built or self._small or self._large)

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

    def next_message(self) -> tuple[bytes, int]:
        """Return a serialized SessionResponse with the next replies, and how many it completes."""
        size = 0
        fields: list[bytes] = []
        while self._built and size < limits.MAX_BATCH_BYTES:
            data = self._built.popleft()
            size += len(data)
            fields += (element_header(len(data)), data)
        counted = size
        if self._small:
            with stalls:
                size = self._build_small(fields, size)
        self._message_bytes = size
        if size > counted:
            self._unsent.resize(self._unsent.size_bytes + size - counted)
        completed = len(fields) // 2
        if self._large:
            response = SessionResponse()
            with stalls:
                completed += self._fill_part(response)
            fields.append(response.SerializeToString())
        return b"".join(fields), completed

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

    def _build_small(self, fields: list[bytes], size: int) -> int:
        """Execute reads, and add their replies to a message of this size. Returns its new size."""
        until, small = self._now() + FILL_SECONDS, self._small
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
            if is_short or self._now() >= until:
                break
        return size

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
            seconds = MAX_WAIT_SECONDS if self.may_wait else 0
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
