"""Which calls open the circuit breaker of a store, and which calls it refuses."""

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest

from kvorum import DeadlineExceeded
from kvorum._transport import circuit_breaker
from kvorum._transport.backend import Backend, Feed, RootBackend
from kvorum._transport.breaker_backend import BreakerBackend
from kvorum._transport.circuit_breaker import PROBE_SECONDS
from kvorum._transport.pending import is_stale
from kvorumpb.v1.kv_pb2 import STALE, Call, GetRequest, Reply
from kvorumpb.v1.namespace_pb2 import GroupInfo

TIMEOUT = 5
GET = Call(get=GetRequest(key=b"a"))


class Group(RootBackend):
    """Without a leader, calls time out at once, and only probes wait. Group 2 always has one."""

    def __init__(self, has_leader: asyncio.Event) -> None:
        self.has_leader = has_leader

    async def call(self, call: Call, *, timeout_seconds: float) -> Reply:
        if timeout_seconds == PROBE_SECONDS:
            await self.has_leader.wait()
        if self.has_leader.is_set() or is_stale(call, "get"):
            return Reply()
        raise DeadlineExceeded("waited", maybe_applied=True)

    def call_here(self, *_: Any, **__: Any) -> Reply:
        raise DeadlineExceeded("waited", maybe_applied=True)

    async def group(self, info: GroupInfo) -> Backend:
        always = asyncio.Event()
        always.set()
        return Group(always if info.id == 2 else self.has_leader)

    def watch(self, *_: Any, **__: Any) -> Feed:
        raise NotImplementedError

    async def close(self) -> None:
        self.has_leader.set()


@pytest.fixture
async def guarded() -> AsyncIterator[BreakerBackend]:
    backend = BreakerBackend(Group(asyncio.Event()), TIMEOUT)
    yield backend
    await backend.close()


async def outcome(backend: Backend, seconds: float = TIMEOUT, call: Call = GET) -> str:
    try:
        await backend.call(call, timeout_seconds=seconds)
    except DeadlineExceeded as error:
        return "waited" if error.maybe_applied else "refused"
    return "answered"


async def test_only_a_full_timeout_opens_it(guarded: BreakerBackend) -> None:
    outcomes = [await outcome(guarded, seconds) for seconds in (1, 1, TIMEOUT - 0.01, TIMEOUT, 1)]
    assert outcomes == ["waited"] * 3 + ["refused"] * 2


async def test_renewals_stale_reads_and_longer_timeouts_pass(guarded: BreakerBackend) -> None:
    renewal, stale = Call(), Call(get=GetRequest(consistency=STALE))
    renewal.txn.transaction.operations.add().renew_lease.SetInParent()
    await outcome(guarded)
    assert await outcome(guarded, call=renewal) == await outcome(guarded, 30) == "waited"
    assert await outcome(guarded, call=stale) == "answered"
    assert await outcome(guarded) == "refused"


async def test_it_closes_for_a_caller_that_never_pauses() -> None:
    has_leader = asyncio.Event()
    guarded = BreakerBackend(Group(has_leader), TIMEOUT)
    await outcome(guarded)
    has_leader.set()
    assert "answered" in [await outcome(guarded) for _ in range(10)]


async def test_other_groups_are_refused_only_if_they_stay_silent(
    guarded: BreakerBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    healthy, silent = [await guarded.group(GroupInfo(id=number)) for number in (2, 3)]
    monkeypatch.setattr(circuit_breaker, "monotonic", lambda: 0)
    await outcome(guarded)
    assert await outcome(silent, 1) == "waited"
    monkeypatch.setattr(circuit_breaker, "monotonic", lambda: circuit_breaker.SUSPECT_SECONDS)
    assert (await outcome(healthy), await outcome(silent)) == ("answered", "refused")


async def test_a_timeout_in_the_calling_thread_opens_it(guarded: BreakerBackend) -> None:
    def wait(work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, loop).result()

    loop = asyncio.get_running_loop()
    with suppress(DeadlineExceeded):
        await asyncio.to_thread(guarded.call_here, GET, TIMEOUT, wait)
    assert await outcome(guarded) == "refused"


def test_the_registry_keeps_no_backend_alive() -> None:
    group: Any = Group(asyncio.Event())
    group.outer = BreakerBackend(group, TIMEOUT)
    alive = weakref.ref(group)
    del group
    gc.collect()
    assert alive() is None
