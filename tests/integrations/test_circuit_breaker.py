"""In a long outage, only the first call of an integration waits for its timeout."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from starlette.types import Receive, Scope, Send

import kvorum
from kvorum import KV, DeadlineExceeded, NoNodeReachable, PermissionDenied, QuotaExceeded
from kvorum.integrations import STORE_IS_AWAY, cachelib, django
from kvorum.integrations._circuit_breaker import Read, guard, guard_sync
from kvorum.integrations.limits import AsyncKvorumStorage, KvorumStorage
from kvorum.integrations.shared_store import shared_store
from kvorum.integrations.starlette import RateLimitMiddleware, RequestSession, SessionMiddleware
from kvorum.patterns import RateLimiter, SessionStore
from tests.integrations.asgi import bare_response, client_of
from tests.integrations.silence import silent
from tests.support.client.outages import unreachable_target
from tests.support.eventually import DEADLINE_SECONDS

TIMEOUT = DeadlineExceeded("no answer", maybe_applied=False)


async def check_outage(store: Any, works: Callable[[], Awaitable[bool]]) -> None:
    async def has_result() -> bool:
        with suppress(*STORE_IS_AWAY):
            return await works()
        return False

    for _ in range(2):
        with silent(store) as silence:
            assert [await has_result() for _ in range(5)] == [False] * 5
        assert silence.timeouts == 1
        async with asyncio.timeout(DEADLINE_SECONDS):
            while not await has_result():  # noqa: ASYNC110 - the probe has no event
                await asyncio.sleep(0.001)


@pytest.mark.parametrize("ignore_errors", [False, True])
@pytest.mark.parametrize("backend", ["django", "cachelib", "limits", "limits.aio"])
async def test_backends(backend: str, ignore_errors: bool) -> None:
    options: dict[str, Any] = {"ignore_errors": ignore_errors}

    async def works() -> bool:
        """With a new object for each call, as Django has one for each thread."""
        match backend:
            case "django":
                return not django.KvorumCache("memory:", {"OPTIONS": options}).set_many({"a": 1})
            case "cachelib":
                return cachelib.KvorumCache("memory:", **options).set("a", 1)
            case "limits":
                return bool(KvorumStorage(target="memory:", **options).incr("a", 60))
        return bool(await AsyncKvorumStorage(target="memory:", **options).incr("a", 60))

    await check_outage(shared_store("memory:"), works)


async def test_the_rate_limit_middleware(kv: KV) -> None:
    limiter = RateLimiter(kv, "api", limit=100, window=60)
    async with client_of(RateLimitMiddleware(bare_response, limiter=limiter)) as client:

        async def works() -> bool:
            return "RateLimit" in (await client.get("/")).raise_for_status().headers

        await check_outage(kv, works)


@pytest.mark.parametrize("has_cookie", [False, True])
@pytest.mark.parametrize("method", ["login", "update"])
async def test_the_session_middleware(kv: KV, method: str, has_cookie: bool) -> None:
    async def application(scope: Scope, receive: Receive, send: Send) -> None:
        session = scope["state"]["session"]
        await (session.login("ann") if method == "login" else session.update({"theme": "dark"}))
        await bare_response(scope, receive, send)

    async with client_of(SessionMiddleware(application, store=SessionStore(kv, ttl=60))) as client:

        async def works() -> bool:
            if not has_cookie:
                client.cookies.clear()
            return (await client.get("/")).is_success

        assert await works()
        await check_outage(kv, works)


async def no_answer(*, timeout: float) -> None:
    await asyncio.Event().wait()


def time_out(store: KV, read: Read = no_answer) -> None:
    with pytest.raises(DeadlineExceeded), guard(store, 5, read):
        raise TIMEOUT


def refuses(store: KV, timeout: float = 5) -> bool:
    with suppress(DeadlineExceeded), guard(store, timeout, no_answer):
        return False
    return True


async def test_only_calls_with_the_same_timeout_in_the_same_process_are_refused(kv: KV) -> None:
    time_out(kv)
    with pytest.raises(DeadlineExceeded, match="earlier call: no answer"), guard(kv, 5, no_answer):
        pass
    assert not refuses(kv, timeout=30)
    with patch("kvorum._base.platform.process_stamp.getpid", return_value=0):
        assert not refuses(kv)


async def test_a_slow_call_and_a_full_store_are_no_outage(kv: KV) -> None:
    def slow_call() -> None:
        with guard(kv, 5, no_answer):
            assert not refuses(kv)  # another call, which is answered
            raise TIMEOUT

    with pytest.raises(DeadlineExceeded):
        slow_call()
    with pytest.raises(QuotaExceeded), guard(kv, 5, no_answer):
        raise QuotaExceeded("the disk is full")
    assert not refuses(kv)


@pytest.mark.parametrize("last_error", [TIMEOUT, PermissionDenied("no")])
async def test_the_probe_ends_without_calls_or_with_another_error(
    kv: KV, last_error: Exception
) -> None:
    refused: list[bool] = []

    async def fail(*, timeout: float) -> None:
        if len(refused) == 3:
            raise last_error
        refused.append(refuses(kv))
        raise TIMEOUT

    read = AsyncMock(side_effect=fail)
    time_out(kv, read)
    await asyncio.gather(*(one for one in asyncio.all_tasks() if one.get_name() == "kvorum probe"))
    assert (refused, read.await_count) == ([True] * 3, 4)
    assert not refuses(kv)


async def test_a_probe_that_is_cancelled_before_it_begins_ends_the_refusals(kv: KV) -> None:
    others = asyncio.all_tasks()
    time_out(kv)
    [probe] = asyncio.all_tasks() - others
    probe.cancel()
    await asyncio.wait([probe])
    assert not refuses(kv)


async def test_the_timeout_of_one_middleware_does_not_refuse_another(kv: KV) -> None:
    with suppress(DeadlineExceeded), guard(kv, kv.timeout, no_answer):
        raise TIMEOUT
    await (session := RequestSession(SessionStore(kv, ttl=60))).login("ann")
    assert (await session.load()).user == "ann"


async def test_asynchronous_limits_wait_once_in_each_namespace(tmp_path: Path) -> None:
    shared_store(tmp_path).namespaces.create("shop")
    names = "default", "shop"
    stores = [shared_store(tmp_path, namespace=name) for name in names]
    with silent(stores[0]) as first, silent(stores[1]) as second:
        with guard_sync(stores[1], 5):  # Its circuit breaker exists before the outage.
            pass
        for name in names * 2:
            with pytest.raises(DeadlineExceeded):
                await AsyncKvorumStorage(target=str(tmp_path), store_namespace=name).get("a")
    assert (first.timeouts, second.timeouts) == (1, 1)


@pytest.mark.parametrize("has_option", [False, True])
def test_a_store_learns_from_an_integration_only_with_its_option(has_option: bool) -> None:
    with (
        unreachable_target() as target,
        kvorum.open_sync(target, timeout=0.1, circuit_breaker=has_option) as kv,
    ):
        with suppress(NoNodeReachable), guard_sync(kv, 5):
            raise NoNodeReachable("no answer", nodes=(target,))
        for consistency, is_refused in ("linearizable", has_option), ("stale", False):
            for _ in range(4):  # The first calls pass, and are too short to open a breaker.
                with pytest.raises(STORE_IS_AWAY) as raised:
                    kv.get("a", timeout=0.08, consistency=consistency)
            assert ("earlier call" in str(raised.value)) is is_refused
