"""The backend of a store with `circuit_breaker=True`. It wraps the backend of each group.

circuit_breaker.py has the general rules. These apply to the calls of a store:

- Each group has two circuit breakers: one for calls that need its leader, and one for calls that
  any node answers. Stale reads and other groups therefore work while a group has no leader.
- The circuit breakers of all groups are peers. Calls are still sent while a group is suspect.
- Only a call that has waited for about the timeout of the store opens a circuit breaker. A shorter
  timeout can also pass during a failover.
- A call with a longer timeout is never refused, because its caller has chosen to wait. Neither is a
  renewal, which must reach the store as early as possible. Watches are not affected either.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast
from weakref import ref

from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum._base.protocol.operations import NO_KEYS, is_renewal
from kvorum._transport.backend import Backend, Feed, RootBackend, Wait
from kvorum._transport.circuit_breaker import (
    CircuitBreaker,
    Guard,
    Peers,
    Start,
    breakers_of,
    start_here,
)
from kvorum._transport.pending import RESOLUTION_SECONDS, is_for_any_node
from kvorumpb.v1.kv_pb2 import STALE, Call, ListRequest, Reply
from kvorumpb.v1.namespace_pb2 import GroupInfo
from kvorumpb.v1.watch_pb2 import BeginWatch

_FULL_WAIT: Final = 0.9
"""The share of the store's timeout that counts as all of it. A pattern passes on what is left."""


class BreakerBackend(RootBackend):
    """Passes calls to the backend of a group, unless an earlier call has found an outage."""

    def __init__(self, inner: Backend, timeout_seconds: float, peers: Peers | None = None) -> None:
        self._inner = inner
        self._timeout_seconds = timeout_seconds
        self._peers = peers or Peers()

        def create(position: int) -> CircuitBreaker:
            read = partial(_read, ref(inner), is_stale=position == 1)
            return CircuitBreaker(self._peers, timeout_seconds, read, needs_leader=position == 0)

        self._leader, self._any_node = breakers_of(self, "calls", 2, create)

    async def group(self, info: GroupInfo) -> Backend:
        inner = await cast("RootBackend", self._inner).group(info)
        return BreakerBackend(inner, self._timeout_seconds, self._peers)

    async def call(self, call: Call, *, timeout_seconds: float) -> Reply:
        breaker = self._breaker_for(call)
        is_patient = timeout_seconds > self._timeout_seconds + RESOLUTION_SECONDS
        if breaker.is_in_doubt and not is_patient and not is_renewal(call):
            await breaker.admit(start_here, waits=False)
        with self._guard(breaker, timeout_seconds, start_here):
            return await self._inner.call(call, timeout_seconds=timeout_seconds)

    def call_here(self, call: Call, timeout_seconds: float, wait: Wait | None) -> Reply | Declined:
        breaker = self._breaker_for(call)
        if wait is None or breaker.is_in_doubt:
            return DECLINED
        guard = self._guard(breaker, timeout_seconds, partial(_start_from_outside, wait))
        with guard:
            if (reply := self._inner.call_here(call, timeout_seconds, wait)) is DECLINED:
                guard.needed = ()  # No node has answered.
        return reply

    def watch(self, begin: BeginWatch, *, timeout_seconds: float) -> Feed:
        return self._inner.watch(begin, timeout_seconds=timeout_seconds)

    async def close(self) -> None:
        """The probes end too, because their reads raise `Closed`."""
        await self._inner.close()

    async def abandon(self) -> None:
        await cast("RootBackend", self._inner).abandon()

    def _breaker_for(self, call: Call) -> CircuitBreaker:
        request = call.WhichOneof("request") or ""
        return self._any_node if is_for_any_node(call, request) else self._leader

    def _guard(self, breaker: CircuitBreaker, seconds: float, start: Start) -> Guard:
        return Guard([breaker], start if seconds >= _FULL_WAIT * self._timeout_seconds else None)


def _start_from_outside(wait: Wait, probe: Callable[[], Any]) -> None:
    async def start() -> Reply:
        start_here(probe)
        return Reply()

    wait(start())


async def _read(backend: ref[Backend], *, is_stale: bool, timeout: float) -> None:
    """Read the revision, which any permission in the namespace allows."""
    call = Call(list=ListRequest(range=NO_KEYS))
    if is_stale:
        call.list.consistency = STALE
    if (group := backend()) is not None:
        await group.call(call, timeout_seconds=timeout)
