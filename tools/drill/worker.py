"""A worker of a web application, which uses the patterns and checks their results.

Rules of this file: workers use only the public API, with default options. A check allows both
outcomes of a failed write. All workers ask for the same cache entry and the same lock when a round
begins, because short computations at random times would rarely overlap.
"""

import itertools
import random
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from threading import Lock
from typing import Any, Final

import kvorum
from kvorum import patterns
from kvorum.patterns import sync
from tools.drill.calls import Caller, CallFailedError

ROUND_SECONDS: Final = 1.0
PAUSE_SECONDS: Final = 0.3
"""Between two steps of an old worker. The drill can underestimate an outage by this time."""
COMPUTE_SECONDS: Final = 0.05
HOLD_SECONDS: Final = 0.01
TTL_SECONDS: Final = 24 * 3600
"""Nothing expires during a drill."""
QUOTA: Final = 3
"""How many checks the rate limit allows for each identifier."""
FLAG: Final = "sale"
"""This flag is on before the first worker starts."""
FLAG_IS_OFF: Final = "an enabled flag is off"


class Tally:
    """Counts writes. A stored count is at least `acknowledged`, and at most `begun`."""

    def __init__(self) -> None:
        self.begun = self.acknowledged = 0
        self._lock = Lock()

    @contextmanager
    def write(self) -> Iterator[None]:
        with self._lock:
            self.begun += 1
        yield
        with self._lock:
            self.acknowledged += 1


@dataclass(slots=True)
class Expected:
    """What the workers of one namespace know without the store."""

    visits: Tally = field(default_factory=Tally)
    orders: Tally = field(default_factory=Tally)
    pages: dict[int, str] = field(default_factory=dict)
    """The value of the contended cache entry of each round."""
    holders: set[str] = field(default_factory=set)
    fencing_token: int = 0


class Worker:
    def __init__(self, kv: kvorum.KV | kvorum.SyncKV, caller: Caller, expected: Expected) -> None:
        self._kv, self._caller, self._expected = kv, caller, expected
        self._call, self._expect = caller.call, caller.expect
        self._name = _unique()
        self._identifier, self._checks = _unique(), Tally()
        api: Any = sync if caller.blocks else patterns
        self._batch_put = api.batch_put
        self._cache = api.Cache(kv, "pages", ttl=TTL_SECONDS)
        self._codes = api.Expiring(kv, "code", ttl=TTL_SECONDS)
        self._counter = api.Counter(kv, "visits")
        self._flags = api.FeatureFlags(kv)
        self._items = api.Paginator(kv, f"item:{self._name}:")
        self._limiter = api.RateLimiter(kv, "quota", limit=QUOTA, window=TTL_SECONDS)
        self._lock = api.Lock(kv, "invoice")
        self._orders = api.Collection(kv, "order", indexes={"state": patterns.Index("state")})
        self._sessions = api.SessionStore(kv, ttl=TTL_SECONDS)
        self.steps = (
            self.use_batch_and_paginator,
            self.use_cache,
            self.use_collection,
            self.use_counter,
            self.use_expiring,
            self.use_flags,
            self.use_rate_limiter,
            self.use_sessions,
        )
        self._next_steps = itertools.cycle(random.sample(self.steps, len(self.steps)))

    async def start(self) -> None:
        """Check the flag after the store has answered, so that it has no reason to be off."""
        await self._call(self._kv.get, "ready")
        if not self._caller.blocks:  # The first check would block the event loop.
            await self._call(self._flags.wait_for, 0)
        self._expect(await self._call(self._flags.is_enabled, FLAG, default=False), FLAG_IS_OFF)

    async def run_round(self, pause: float = PAUSE_SECONDS) -> None:
        """Use the patterns until the next round begins, and then contend with the other workers."""
        number = int(time.monotonic() / ROUND_SECONDS) + 1
        end = number * ROUND_SECONDS
        while time.monotonic() < end:
            with suppress(CallFailedError):
                await next(self._next_steps)()
            await self._caller.sleep(max(0, min(pause, end - time.monotonic())))
        with suppress(CallFailedError):
            await self.contend_for_entry(number)
            await self.contend_for_lock()

    async def check_counts(self) -> None:
        """The check is exact if no write has failed or is in progress."""
        visits, orders = self._expected.visits, self._expected.orders
        self._expect_count(visits.acknowledged, int(await self._call(self._counter.get)), visits)
        least = orders.acknowledged
        self._expect_count(least, await self._call(self._orders.count, "state", "open"), orders)

    async def contend_for_entry(self, number: int) -> None:
        async def compute() -> str:
            await self._caller.sleep(COMPUTE_SECONDS)
            return _unique()

        callback = self._caller.callback(compute)
        page = await self._call(self._cache.get_or_compute, f"front-{number}", callback)
        first = self._expected.pages.setdefault(number, page)
        self._expect(page == first, "an entry was computed twice")

    async def contend_for_lock(self) -> None:
        expected = self._expected
        held = await self._call(self._lock.acquire)
        expected.holders.add(self._name)
        self._expect(len(expected.holders) == 1, "the lock has two holders")
        self._expect(held.fencing_token > expected.fencing_token, "the fencing token has not grown")
        expected.fencing_token = held.fencing_token
        await self._caller.sleep(HOLD_SECONDS)
        expected.holders.remove(self._name)
        self._expect(await self._call(self._lock.release, held), "the lock was lost")

    async def use_batch_and_paginator(self) -> None:
        items = {f"item:{self._name}:{number}": _unique() for number in range(3)}
        await self._call(self._batch_put, self._kv, items.items(), atomic=True)
        page = await self._call(self._items.page)
        self._expect([one.value for one in page] == [*items.values()], "a page lacks the batch")

    async def use_cache(self) -> None:
        key, value = self._name, _unique()
        await self._call(self._cache.set, key, value, tags=[key])
        self._expect(await self._call(self._cache.get, key) == value, "a cache entry is lost")
        await self._call(self._cache.invalidate, key)
        self._expect(await self._call(self._cache.get, key) is None, "the value was invalidated")

    async def use_collection(self) -> None:
        with self._expected.orders.write():
            await self._call(self._orders.create, _unique(), {"state": "open"})
        await self.check_counts()

    async def use_counter(self) -> None:
        visits = self._expected.visits
        least = visits.acknowledged + 1
        with visits.write():
            self._expect_count(least, int(await self._call(self._counter.add)), visits)

    async def use_expiring(self) -> None:
        code = _unique()
        await self._call(self._codes.put, self._name, code)
        entry = await self._call(self._codes.get, self._name)
        self._expect(entry is not None and entry.value == code, "an expiring entry is lost")

    async def use_flags(self) -> None:
        user = _unique()
        await self._call(self._flags.set, self._name, users=[user])
        on = await self._call(self._flags.is_enabled, self._name, {"user_id": user}, default=False)
        self._expect(on, "a flag is off after the worker has set it")

    async def use_rate_limiter(self) -> None:
        checks = self._checks
        with checks.write():
            allowed = await self._call(self._limiter.check, self._identifier)
        if allowed:
            self._expect(checks.acknowledged <= QUOTA, "a check above the limit was allowed")
        else:
            self._expect(checks.begun > QUOTA, "a check below the limit was refused")
            self._identifier, self._checks = _unique(), Tally()

    async def use_sessions(self) -> None:
        user = _unique()
        token, _ = await self._call(self._sessions.create, user)
        session = await self._call(self._sessions.refresh, token)
        self._expect(session is not None and session.user == user, "a session is lost")

    def _expect_count(self, least: int, count: int, tally: Tally) -> None:
        most = tally.begun
        self._expect(least <= count <= most, f"the count is {count} instead of {least} to {most}")


def _unique() -> str:
    return uuid.uuid4().hex
