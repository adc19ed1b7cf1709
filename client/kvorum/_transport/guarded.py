"""The backend of a store with `circuit_breaker=True`. It wraps the backend of each group.

Rules:

- Each group has two circuit breakers: one for calls that need its leader, and one for calls that
  any node answers. Stale reads and other groups therefore work while a group has no leader.
- Only a call that has waited for about the timeout of the store opens a circuit breaker. A shorter
  timeout can also pass during a failover.
- A call with a longer timeout is never refused, because its caller has chosen to wait. Neither is a
  renewal, which must reach the store as early as possible. Watches are not affected either.
- After a timeout, the other groups get a short read in the background. Otherwise, an outage of the
  whole cluster would block a worker once for each namespace and partition.
"""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any, Final, cast

from kvorum._shared.declined import DECLINED, Declined
from kvorum._shared.operations import NO_KEYS, is_renewal
from kvorum._transport.backend import Backend, Feed, RootBackend, Wait
from kvorum._transport.circuit_breaker import SUSPECT_SECONDS, CircuitBreaker
from kvorum._transport.pending import RESOLUTION_SECONDS, is_for_any_node
from kvorum.errors import Closed, KvorumError
from kvorumpb.v1.kv_pb2 import STALE, Call, ListRequest, Reply
from kvorumpb.v1.namespace_pb2 import GroupInfo
from kvorumpb.v1.watch_pb2 import BeginWatch

_FULL_WAIT: Final = 0.9
"""The share of the store's timeout that counts as all of it. A pattern passes on what is left."""


class GuardedBackend(RootBackend):
    """Passes calls to the backend of a group, unless an earlier call has found an outage."""

    def __init__(
        self, inner: Backend, timeout_seconds: float, root: "GuardedBackend | None" = None
    ) -> None:
        """Without a `root`, `inner` is the `RootBackend`."""
        self._inner = inner
        self._timeout_seconds = timeout_seconds
        self._leader, self._any_node = CircuitBreaker(), CircuitBreaker()
        self._groups: dict[Backend, GuardedBackend] = {} if root is None else root._groups  # noqa: SLF001 - of this class
        self._groups[inner] = self
        self._check: asyncio.Task[None] | None = None

    async def group(self, info: GroupInfo) -> Backend:
        inner = await cast("RootBackend", self._inner).group(info)
        return self._groups.get(inner) or GuardedBackend(inner, self._timeout_seconds, self)

    async def call(self, call: Call, *, timeout_seconds: float) -> Reply:
        breaker = self._breaker_for(call)
        is_patient = timeout_seconds > self._timeout_seconds + RESOLUTION_SECONDS
        if breaker.is_open and not is_patient and not is_renewal(call):
            await asyncio.sleep(0)  # A caller that retries at once must let the probe run.
            breaker.admit()
        began = breaker.now()
        try:
            reply = await self._inner.call(call, timeout_seconds=timeout_seconds)
        except KvorumError as error:
            if self._shows_outage(breaker, error, began, timeout_seconds):
                self._on_outage(breaker, error)
            raise
        breaker.on_answer()
        return reply

    def call_here(self, call: Call, timeout_seconds: float, wait: Wait | None) -> Reply | Declined:
        breaker = self._breaker_for(call)
        if wait is None or breaker.is_open:
            return DECLINED

        async def report(error: KvorumError) -> Reply:
            self._on_outage(breaker, error)
            return Reply()

        began = breaker.now()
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
        self._groups.pop(self._inner, None)
        await self._inner.close()

    def _breaker_for(self, call: Call) -> CircuitBreaker:
        request = call.WhichOneof("request") or ""
        return self._any_node if is_for_any_node(call, request) else self._leader

    def _shows_outage(
        self, breaker: CircuitBreaker, error: KvorumError, began: int, seconds: float
    ) -> bool:
        return seconds >= _FULL_WAIT * self._timeout_seconds and breaker.is_outage(error, began)

    def _on_outage(self, breaker: CircuitBreaker, error: KvorumError) -> None:
        if self._open(breaker, error):
            for group in self._groups.values():
                group._suspect()  # noqa: SLF001 - of this class

    def _open(self, breaker: CircuitBreaker, error: KvorumError) -> bool:
        return breaker.open(error, lambda: _start(breaker.probe(partial(self._read, breaker))))

    def _suspect(self) -> None:
        if not self._leader.is_open and (self._check is None or self._check.done()):
            self._check = _start(self._check_leader())

    async def _check_leader(self) -> None:
        began = self._leader.now()
        try:
            await self._read(self._leader, timeout=SUSPECT_SECONDS)
        except KvorumError as error:
            if self._leader.is_outage(error, began):
                self._open(self._leader, error)

    async def _read(self, breaker: CircuitBreaker, *, timeout: float) -> None:
        """Read the revision, which any permission in the namespace allows."""
        call = Call(list=ListRequest(range=NO_KEYS))
        if breaker is self._any_node:
            call.list.consistency = STALE
        await self._inner.call(call, timeout_seconds=timeout)


def _start(work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    # The context of the caller would keep the objects of its request alive.
    return asyncio.create_task(work, name="kvorum probe", context=Context())
