"""Joins the parts of the large calls that a session stream receives.

The first part of a call reserves the memory for all its parts, or the call is refused.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from kvorum import limits
from kvorum.errors import InvalidArgument, KvorumError, LimitExceeded, Unavailable
from kvorum_node.budget import Reservation, Share
from kvorumpb.v1.kv_pb2 import Call, CallPart

PART_TIMEOUT_SECONDS = limits.MAX_CALL_TIMEOUT_MS / 1000
"""The timeout for the next part of a call."""

_MAX_REFUSED = 64
"""How many refused calls a session remembers, to ignore their remaining parts. A part of an older
refused call gets another error reply."""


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
