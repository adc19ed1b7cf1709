"""A fleet of clients of the Python library in one process. Each client has its own connections."""

import asyncio
import random
from collections.abc import Sequence
from typing import Final

from kvorum import KV
from kvorum.patterns import Cache, Counter, RateLimiter, SessionStore
from tools.bench.figures import Figure, measure

KEYS: Final = 100_000
USERS: Final = 1_000
PAGES: Final = 1_000
TEXT: Final = "x" * 256
TTL_SECONDS: Final = 36_000
"""Nothing expires during a run, and no session is due for a refresh."""


async def render() -> str:
    return TEXT


class Worker:
    """One client. Sessions and caches cannot span partitions, so each partition has its own."""

    def __init__(self, sessions: Sequence[KV], limits: KV, pages: Sequence[KV], views: KV) -> None:
        self._sessions = [SessionStore(one, ttl=TTL_SECONDS) for one in sessions]
        self._limiter = RateLimiter(limits, "api", limit=100, window=60)
        self._caches = [Cache(one, "pages", ttl=TTL_SECONDS) for one in pages]
        self._kv = views

    @classmethod
    async def of(cls, *, sessions: KV, limits: KV, pages: KV, views: KV) -> Worker:
        """Each argument is the store of one pattern."""
        return cls(await sessions.partitions(), limits, await pages.partitions(), views)

    async def connect(self) -> None:
        """Reach each partition, so that a measurement does not include new connections."""
        for page in range(len(self._caches)):
            await self.read_page(page)

    async def log_in(self, user: int) -> str:
        token, _ = await self._sessions[user % len(self._sessions)].create(str(user))
        return token

    async def read_page(self, page: int) -> None:
        cache = self._caches[page % len(self._caches)]
        await cache.get_or_compute(str(page), render, tags=[str(page)])

    async def put(self) -> None:
        await self._kv.put(f"bench:{random.randrange(KEYS):08}", TEXT.encode(), type="bytes")

    async def request(self, user: int, token: str, page: int) -> None:
        assert await self._sessions[user % len(self._sessions)].refresh(token) is not None
        await self._limiter.check(str(user))
        await self.read_page(page)
        await Counter(self._kv, f"views{page}").add()


class Fleet:
    def __init__(self, workers: list[Worker], tokens: Sequence[str], hot_share: float) -> None:
        self._idle, self._tokens, self._hot_share = workers, tokens, hot_share

    @classmethod
    async def prepare(cls, workers: list[Worker], hot_share: float) -> Fleet:
        """Store the sessions and pages, and let each client make its first request."""
        tokens = await asyncio.gather(*map(workers[0].log_in, range(USERS)))
        for first in range(0, PAGES, 50):
            await asyncio.gather(*map(workers[0].read_page, range(first, first + 50)))
        await asyncio.gather(*(worker.connect() for worker in workers))
        fleet = cls(workers, tokens, hot_share)
        await asyncio.gather(*map(fleet._request, workers))
        return fleet

    async def measure(self, call: str, seconds: float) -> Figure:
        async def call_once(_: int) -> None:
            worker = self._idle.pop()
            try:
                await (worker.put() if call == "put" else self._request(worker))
            finally:
                self._idle.append(worker)

        return await measure(call_once, len(self._idle), seconds)

    async def _request(self, worker: Worker) -> None:
        user = random.randrange(USERS)
        page = 0 if random.random() < self._hot_share else random.randrange(PAGES)
        await worker.request(user, self._tokens[user], page)
