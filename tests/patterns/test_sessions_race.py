"""Log-outs and concurrent writes of the same sessions, on real nodes whose leader is killed.

No session exists after its log-out has returned. The usual code, which reads a session and puts it
back, restores sessions in the same test.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import AsyncExitStack

import pytest

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns.sessions import SessionStore
from kvorum.patterns.sessions import sessions as module

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

CLIENTS = 3
RACES = 1_000
AT_ONCE = 50
CONTROLS = 50


async def open_all(three_nodes: LocalCluster, stack: AsyncExitStack) -> list[KV]:
    return [
        await stack.enter_async_context(kvorum.open(three_nodes.target, timeout=60))
        for _ in range(CLIENTS)
    ]


class Racing:
    """Sessions that are refreshed, changed and rotated while their users log out."""

    def __init__(self, stores: list[KV]) -> None:
        self.raced = 0
        self.alive: list[str] = []
        self.refreshed = 0
        """How many refreshes came before the log-out."""
        self._sessions = [SessionStore(kv, ttl=3600, lifetime=7200) for kv in stores]

    async def run(self) -> None:
        while self.raced < RACES:
            await asyncio.gather(*(self._race(number) for number in range(AT_ONCE)))

    async def _race(self, number: int) -> None:
        here, there, third = (self._sessions[(number + n) % CLIENTS] for n in range(3))
        token, _ = await here.create(f"user{number}")
        racing: list[Awaitable[object]] = [there.refresh(token), third.update(token, seen=True)]
        out = here.destroy_all(f"user{number}") if number % 5 == 0 else here.destroy(token)
        if number % 2:
            racing.insert(0, out)
        else:
            racing.append(out)
        results = await asyncio.gather(*racing)
        self.refreshed += results[racing.index(out) == 0] is not None
        if await third.get(token) is not None:
            self.alive.append(token)
        self.raced += 1


async def kill_in_the_middle(three_nodes: LocalCluster, racing: Racing) -> None:
    for goal in (RACES // 4, RACES // 2):
        while racing.raced < goal:  # noqa: ASYNC110 - of many tasks
            await asyncio.sleep(0.01)
        leader = await three_nodes.leader()
        three_nodes.kill(leader)
        await three_nodes.restart(leader)


async def test_no_session_exists_after_its_end(
    three_nodes: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "REFRESH_FRACTION", 1e-9)  # each refresh writes
    async with AsyncExitStack() as stack:
        stores = await open_all(three_nodes, stack)
        racing = Racing(stores)
        async with asyncio.timeout(100):
            await asyncio.gather(racing.run(), kill_in_the_middle(three_nodes, racing))
        assert racing.raced >= RACES
        assert racing.alive == []
        assert racing.refreshed > 0
        kept = [entry.key async for entry in stores[0].scan("session:", keys_only=True)]
        assert kept == []


async def test_the_usual_code_restores_sessions(three_nodes: LocalCluster) -> None:
    """Read a session and put it back, with a log-out in between."""
    async with AsyncExitStack() as stack:
        here, there, _ = await open_all(three_nodes, stack)

        async def refresh(key: str, gate: asyncio.Barrier) -> None:
            session = await here.get(key)
            await gate.wait()
            await gate.wait()
            if session is not None:
                await here.put(key, session.value, ttl=3600)

        async def log_out(key: str, gate: asyncio.Barrier) -> None:
            await gate.wait()
            await there.delete(key)
            await gate.wait()

        async def race(number: int) -> bool:
            key, gate = f"usual:{number}", asyncio.Barrier(2)
            await here.put(key, {"user": "alice"}, ttl=3600)
            await asyncio.gather(refresh(key, gate), log_out(key, gate))
            return await there.get(key) is not None

        back = await asyncio.gather(*(race(number) for number in range(CONTROLS)))
        assert sum(back) == CONTROLS
