"""Reads the requests of unary calls, and limits the memory that large requests use.

gRPC reports the size of a message only when the message is complete, and calls a unary handler only
then. Therefore, this module reads the requests of unary methods as streams. Clients see no
difference. Until the node reads a request, flow control limits how much of it is in memory.

Rules: the node reads at most limits.MAX_ARRIVING_REQUESTS requests at a time. A request that is
still incomplete after SLOW_CHECKS is large, or its connection is slow. It then no longer counts
towards this number. Instead, it reserves the size of the largest message in a budget. If the budget
is exhausted, the call is refused, and the rest of its request is not read.
"""

import asyncio
from typing import Any, Final

import grpc.aio

from kvorum import limits
from kvorum.errors import InvalidArgument, KvorumError, Overloaded
from kvorum_node.budget import Reservation, Share
from kvorum_node.services.errors import Context

CHECK_SECONDS: Final = 0.01
"""The time between two checks of the requests that are being read."""
SLOW_CHECKS: Final = 12
"""After this many checks, a request is slow. A pause of the node, as under a CPU limit, counts as
one check however long it is. The checks also outlast such a pause of the client, at most 0.1 s."""


class Arrivals:
    """Reads the requests of one node's unary calls."""

    def __init__(self, budget: Share, *, timeout_seconds: float | None = None) -> None:
        """`budget` limits the memory of slow requests. The timeout applies to each request."""
        self._budget = budget
        self._timeout_seconds = timeout_seconds
        self._slots = asyncio.Semaphore(limits.MAX_ARRIVING_REQUESTS)
        self._arriving: set[_Arrival] = set()
        self._timer: asyncio.TimerHandle | None = None

    async def receive(self, context: Context) -> Any:
        """Return the request of a unary call: bytes, if the method has no deserializer.

        The request is not read from the iterator that gRPC passes to the handler, because that
        iterator would keep the message in memory.

        Raises:
            Overloaded: the budget has no room for another slow request.
            InvalidArgument: the call has no request.
        """
        await self._slots.acquire()
        arrival = _Arrival()
        self._arriving.add(arrival)
        if self._timer is None:
            self._check_later()
        try:
            message = await context.read()
        except asyncio.CancelledError:
            if arrival.refusal is None:
                raise
            arrival.task.uncancel()
            raise arrival.refusal from None
        finally:
            self._arriving.discard(arrival)
            if arrival.reservation is None:
                self._slots.release()
            else:
                arrival.reservation.release()
        if message is grpc.aio.EOF:
            raise InvalidArgument("the call has no request")
        return message

    def _check_later(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check)

    def _check(self) -> None:
        """Find slow requests, and requests whose timeout has passed."""
        for arrival in self._arriving:
            arrival.checks += 1
            if arrival.checks == SLOW_CHECKS:
                self._count(arrival)
            if self._timeout_seconds and arrival.checks * CHECK_SECONDS > self._timeout_seconds:
                arrival.refuse(InvalidArgument("the request did not arrive in time"))
        self._timer = None
        if self._arriving:
            self._check_later()

    def _count(self, arrival: _Arrival) -> None:
        try:
            arrival.reservation = self._budget.reserve(limits.MAX_MESSAGE_BYTES)
        except Overloaded as error:
            arrival.refuse(error)
        else:
            self._slots.release()


class _Arrival:
    """A request that is being read by the current task."""

    __slots__ = ("checks", "refusal", "reservation", "task")

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - every handler runs in a task
        self.task = task
        self.checks = 0
        self.refusal: KvorumError | None = None
        self.reservation: Reservation | None = None
        """Set if the request is slow. The request then no longer holds a slot in `_slots`."""

    def refuse(self, error: KvorumError) -> None:
        """Stop reading the request, and let `receive` raise the error."""
        if self.refusal is None:
            self.refusal = error
            self.task.cancel()
