"""In a long outage, only the first call of an integration waits for its timeout."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from starlette.types import Receive, Scope, Send

import kvorum
from kvorum import KV, DeadlineExceeded, NoNodeReachable, PermissionDenied, QuotaExceeded
from kvorum.integrations import STORE_IS_AWAY, cachelib, django
from kvorum.integrations.circuit_breaker import guard
from kvorum.integrations.limits import AsyncKvorumStorage, KvorumStorage
from kvorum.integrations.shared_store import shared_store
from kvorum.integrations.starlette import RateLimitMiddleware, SessionMiddleware
from kvorum.patterns import RateLimiter, SessionStore
from kvorum.toolkit import ProcessStamp
from tests.integrations.asgi import bare_response, client_of
from tests.integrations.silence import silent
from tests.support.client.outages import unreachable_target
from tests.support.eventually import DEADLINE_SECONDS, eventually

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


async def time_out(store: KV) -> None:
    with pytest.raises(DeadlineExceeded), await guard(store, 5):
        raise TIMEOUT


async def refuses(store: KV, timeout: float = 5) -> bool:
    with suppress(DeadlineExceeded), await guard(store, timeout):
        return False
    return True


async def test_longer_timeouts_and_other_processes_are_not_refused(kv: KV) -> None:
    with silent(kv):
        await time_out(kv)
        with pytest.raises(DeadlineExceeded, match="earlier call: no answer"):
            await guard(kv, 5)
        assert await refuses(kv, timeout=0.01)
        assert not await refuses(kv, timeout=30)
        with patch.object(ProcessStamp, "is_inherited", return_value=True):
            assert not await refuses(kv)


async def test_a_slow_call_and_a_full_store_are_no_outage(kv: KV) -> None:
    with silent(kv):
        with suppress(DeadlineExceeded), await guard(kv, 5):
            assert not await refuses(kv)  # another call, which is answered
            raise TIMEOUT
        with pytest.raises(QuotaExceeded), await guard(kv, 5):
            raise QuotaExceeded("the disk is full")
        assert not await refuses(kv)


@pytest.mark.parametrize("last_error", [TIMEOUT, PermissionDenied("no")])
async def test_the_probe_ends_without_calls_or_with_another_error(
    kv: KV, last_error: Exception
) -> None:
    refused: list[bool] = []

    async def fail(*, timeout: float) -> None:
        if len(refused) == 3:
            raise last_error
        refused.append(await refuses(kv))
        raise TIMEOUT

    with patch.object(KV, "revision", AsyncMock(side_effect=fail)) as read:
        await time_out(kv)
        await eventually(lambda: read.await_count >= 4)
        assert not await refuses(kv)
    assert (refused, read.await_count) == ([True] * 3, 4)


@pytest.mark.parametrize("has_option", [False, True])
async def test_a_store_learns_from_an_integration_only_with_its_option(has_option: bool) -> None:
    with unreachable_target() as target:
        async with kvorum.open(target, timeout=0.1, circuit_breaker=has_option) as kv:
            with suppress(NoNodeReachable), await guard(kv, 5):
                raise NoNodeReachable("no answer", nodes=(target,))
            for store in kv, kv.namespace("shop"):
                with pytest.raises(STORE_IS_AWAY) as raised:
                    await store.get("a")
                assert ("earlier call" in str(raised.value)) is has_option
