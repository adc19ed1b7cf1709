"""The timeout of a pattern covers all round trips of a call, and conflicts cause a pause."""

from collections.abc import Awaitable, Callable
from functools import partial

import pytest

import kvorum
from kvorum import KV
from kvorum._calls import deadline
from kvorum.errors import DeadlineExceeded
from kvorum.patterns import Cache, FeatureFlags, Queue, SessionStore, chunked
from kvorumpb.v1.kv_pb2 import Call, Reply


async def test_each_round_trip_gets_the_rest_of_the_timeout(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    sessions, queue = SessionStore(memory, ttl=600), Queue(memory, "mail")
    tokens, known = zip(*[await sessions.create("ann") for _ in range(5)], strict=True)
    await memory.delete(f"session:{known[0].id}:refreshed")
    await sessions.update(tokens[1], theme="dark")
    await chunked.put(memory, "film", b"data")
    calls: list[Callable[..., Awaitable[object]]] = [
        partial(sessions.refresh, tokens[0]),
        partial(sessions.update, tokens[1], {"a": 1}, known[1]),
        partial(sessions.rotate, tokens[2]),
        partial(sessions.create, replaces=tokens[3]),
        partial(sessions.destroy_one, "ann", known[4].id),
        partial(sessions.of_user, "ann"),
        partial(queue.get, await queue.put(1)),
        partial(queue.cancel, await queue.put(2)),
        partial(queue.delete, await queue.put(3)),
        partial(queue.schedule, "daily", 4, every=86400),
        partial(queue.unschedule, "daily"),
        partial(Cache(memory, "pages", ttl=600).set, "page", 1, tags=["shop"]),
        partial(Cache(memory, "pages", ttl=600).get, "page"),
        partial(FeatureFlags(memory).turn_on, "new"),
        partial(chunked.delete, memory, "film"),
    ]
    timeouts, carry = list[float](), memory._backend.call

    async def take_ten_seconds(call: Call, *, timeout_seconds: float) -> Reply:
        timeouts.append(timeout_seconds)
        return await carry(call, timeout_seconds=timeout_seconds)

    monkeypatch.setattr(memory._backend, "call", take_ten_seconds)
    monkeypatch.setattr(deadline, "monotonic", lambda: 10 * len(timeouts))
    for call in calls:
        timeouts.clear()
        await call(timeout=60)
        assert list(map(round, timeouts)) in ([60, 50], [60, 50, 40]), call


def test_a_session_that_always_conflicts_pauses_until_the_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with kvorum.open_sync("memory:") as store:
        kv = kvorum.toolkit.async_store(store)
        sessions, carry = SessionStore(kv, ttl=600), kv._backend.call
        token, _ = store.run(lambda _: sessions.create())

        async def lose(call: Call, *, timeout_seconds: float) -> Reply:
            if call.HasField("txn"):
                call.txn.transaction.checks[0].revision = 999
            return await carry(call, timeout_seconds=timeout_seconds)

        monkeypatch.setattr(kv._backend, "call", lose)
        monkeypatch.setattr(deadline, "_pause_seconds", lambda count: 0.001 if count < 3 else 60)
        for work, start_here in (
            (lambda _: sessions.create(replaces=token), True),
            (lambda _: sessions.rotate(token), False),
            (lambda _: sessions.update(token, a=1), False),
        ):
            with pytest.raises(DeadlineExceeded, match="other writers: 3") as late:
                store.run(work, start_here=start_here)
            assert not late.value.maybe_applied
