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

from contextlib import suppress
from functools import partial
from typing import Final, cast

from kvorum._shared.declined import DECLINED, Declined
from kvorum._shared.operations import NO_KEYS, is_renewal
from kvorum._transport.backend import Backend, Feed, RootBackend, Wait
from kvorum._transport.circuit_breaker import CircuitBreaker, Peers, now, start_here
from kvorum._transport.pending import RESOLUTION_SECONDS, is_for_any_node
from kvorum.errors import Closed, KvorumError
from kvorumpb.v1.kv_pb2 import STALE, Call, ListRequest, Reply
from kvorumpb.v1.namespace_pb2 import GroupInfo
from kvorumpb.v1.watch_pb2 import BeginWatch

_FULL_WAIT: Final = 0.9
"""The share of the store's timeout that counts as all of it. A pattern passes on what is left."""


class GuardedBackend(RootBackend):
    """Passes calls to the backend of a group, unless an earlier call has found an outage."""

    def __init__(self, inner: Backend, timeout_seconds: float, peers: Peers | None = None) -> None:
        self._inner = inner
        self._timeout_seconds = timeout_seconds
        self._peers = peers or Peers()
        self._leader, self._any_node = (
            CircuitBreaker(
                self._peers,
                timeout_seconds,
                partial(_read, inner, is_stale=is_stale),
                needs_leader=not is_stale,
            )
            for is_stale in (False, True)
        )

    async def group(self, info: GroupInfo) -> Backend:
        inner = await cast("RootBackend", self._inner).group(info)
        return GuardedBackend(inner, self._timeout_seconds, self._peers)

    async def call(self, call: Call, *, timeout_seconds: float) -> Reply:
        breaker = self._breaker_for(call)
        is_patient = timeout_seconds > self._timeout_seconds + RESOLUTION_SECONDS
        if breaker.is_in_doubt and not is_patient and not is_renewal(call):
            await breaker.admit(start_here, waits=False)
        began = now()
        try:
            reply = await self._inner.call(call, timeout_seconds=timeout_seconds)
        except KvorumError as error:
            if self._shows_outage(breaker, error, began, timeout_seconds):
                breaker.open(error, start_here)
            raise
        breaker.on_answer()
        return reply

    def call_here(self, call: Call, timeout_seconds: float, wait: Wait | None) -> Reply | Declined:
        breaker = self._breaker_for(call)
        if wait is None or breaker.is_in_doubt:
            return DECLINED

        async def report(error: KvorumError) -> Reply:
            breaker.open(error, start_here)
            return Reply()

        began = now()
        try:
            reply = self._inner.call_here(call, timeout_seconds, wait)
        except KvorumError as error:
            if self._shows_outage(breaker, error, began, timeout_seconds):
                with suppress(Closed):
                    wait(report(error))
            raise
        if reply is not DECLINED:
            breaker.on_answer()
        return reply

    def watch(self, begin: BeginWatch, *, timeout_seconds: float) -> Feed:
        return self._inner.watch(begin, timeout_seconds=timeout_seconds)

    async def close(self) -> None:
        """The probes end too, because their reads raise `Closed`."""
        await self._inner.close()

    def _breaker_for(self, call: Call) -> CircuitBreaker:
        request = call.WhichOneof("request") or ""
        return self._any_node if is_for_any_node(call, request) else self._leader

    def _shows_outage(
        self, breaker: CircuitBreaker, error: KvorumError, began: int, seconds: float
    ) -> bool:
        return seconds >= _FULL_WAIT * self._timeout_seconds and breaker.is_outage(error, began)


async def _read(group: Backend, *, is_stale: bool, timeout: float) -> None:
    """Read the revision, which any permission in the namespace allows."""
    call = Call(list=ListRequest(range=NO_KEYS))
    if is_stale:
        call.list.consistency = STALE
    await group.call(call, timeout_seconds=timeout)
