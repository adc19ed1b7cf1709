"""With the default options, a failover only delays requests, and an outage logs nobody out."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from itertools import count

import pytest
import slowapi
from django.core.cache import caches
from django.test import Client, override_settings
from fastapi import FastAPI, Request
from flask import Flask, session
from flask_caching import Cache
from flask_limiter import Limiter
from flask_session import Session
from limits import parse
from limits.aio import strategies

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.cachelib import KvorumCache
from kvorum.integrations.limits import AsyncKvorumStorage
from kvorum.integrations.openfeature import KvorumProvider
from kvorum.integrations.shared_store import close_shared_stores
from kvorum.integrations.starlette import RateLimitMiddleware, SessionMiddleware
from kvorum.patterns import FeatureFlags, RateLimiter, SessionStore
from tests.integrations import django_site
from tests.integrations.asgi import client_of
from tests.support.cluster import lasting_nodes as shared
from tests.support.eventually import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

lasting_nodes = shared.lasting_nodes
three_nodes = shared.three_nodes

Visit = Callable[[], Awaitable[None]]
"""Sends a request, and checks the response."""

RATE = "1000000 per hour"

django_site.configure()


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as stack:
        stack.push_async_callback(asyncio.to_thread, close_shared_stores)
        yield stack


def django_visit(engine: str) -> Visit:
    browser = Client()
    with override_settings(SESSION_ENGINE=engine):  # the first request loads the middleware
        browser.get("/log_in")

    def visit() -> None:
        caches["default"].set("a", 1)
        assert browser.get("/visit").content == b"ann"
        assert browser.get("/whoami").content == b"ann"

    return partial(asyncio.to_thread, visit)


def flask_visit(target: str, extension: str) -> Visit:
    """Each extension has its own application, so that each has a call under way in the failover."""
    app = Flask(extension)
    app.testing = True

    def page() -> str:
        return str(session["user"]) if extension == "session" else "ann"

    browser = app.test_client()
    match extension:
        case "caching":
            config = {"CACHE_TYPE": f"{KvorumCache.__module__}.KvorumCache", "CACHE_ARGS": [target]}
            app.get("/")(Cache(app, config=config).cached()(page))
        case "limiter":
            app.get("/")(Limiter(lambda: "ann", app=app, storage_uri=target).limit(RATE)(page))
        case "session":
            app.config.update(
                SESSION_TYPE="cachelib", SESSION_CACHELIB=KvorumCache(target, user_field=False)
            )
            Session(app)
            app.get("/")(page)
            with browser.session_transaction() as stored:
                stored["user"] = "ann"

    def visit() -> None:
        assert browser.get("/").text == "ann"

    return partial(asyncio.to_thread, visit)


def slowapi_visit(target: str) -> Visit:
    app = FastAPI()
    app.state.limiter = limiter = slowapi.Limiter(lambda: "bob", storage_uri=target)

    @app.get("/")
    @limiter.limit(RATE)
    def page(request: Request) -> None:
        """Runs in a thread, so that slowapi does not block the other visits."""

    async def visit() -> None:
        async with client_of(app) as client:
            (await client.get("/")).raise_for_status()

    return visit


def limits_visit(target: str) -> Visit:
    limiter = strategies.SlidingWindowCounterRateLimiter(AsyncKvorumStorage(target))

    async def visit() -> None:
        assert await limiter.hit(parse(RATE))

    return visit


async def starlette_visit(kv: KV, middleware: str) -> Visit:
    app, sessions = FastAPI(), SessionStore(kv, ttl=600)
    token, _ = await sessions.create("ann")
    if middleware == "sessions":
        app.add_middleware(SessionMiddleware, store=sessions, eager=True)
    else:
        limiter = RateLimiter(kv, "api", limit=10**6, window=60, algorithm="gcra")
        app.add_middleware(RateLimitMiddleware, limiter=limiter)

    @app.get("/")
    async def page(request: Request) -> bool:
        state = request.state
        return bool(state.session.user if middleware == "sessions" else state.rate_limits)

    async def visit() -> None:
        async with client_of(app) as client:
            assert (await client.get("/", headers={"Cookie": f"session={token}"})).json() is True

    return visit


async def request_session_visit(kv: KV, stack: AsyncExitStack) -> Visit:
    """Each request replaces the token."""
    app, expected = FastAPI(), count(1)
    app.add_middleware(
        SessionMiddleware, store=SessionStore(kv, ttl=600), request_session=True, login_fields=[]
    )
    client = await stack.enter_async_context(client_of(app))

    @app.get("/")
    async def page(request: Request) -> int:
        request.session["visits"] = visits = int(request.session.get("visits", 0)) + 1
        return visits

    async def visit() -> None:
        assert (await client.get("/")).json() == next(expected)

    return visit


async def openfeature_visit(flags: FeatureFlags) -> Visit:
    await flags.wait_for(await flags.set("checkout", percentage=100))
    provider = KvorumProvider(flags)

    async def visit() -> None:
        details = provider.resolve_boolean_details("checkout", False)
        assert (details.value, details.error_code) == (True, None)

    return visit


@pytest.mark.filterwarnings("ignore:'asyncio.iscoroutinefunction':DeprecationWarning:slowapi.*")
@pytest.mark.parametrize("fault", [LocalCluster.kill, LocalCluster.pause])
async def test_a_failover_only_delays_requests(
    three_nodes: LocalCluster, stack: AsyncExitStack, fault: Callable[[LocalCluster, str], None]
) -> None:
    target = three_nodes.target
    kv = await stack.enter_async_context(kvorum.open(target))
    flags = await stack.enter_async_context(FeatureFlags(kv))
    stack.enter_context(django_site.cache_settings(target))
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(16))
    visits = [
        await asyncio.to_thread(django_visit, "django.contrib.sessions.backends.cache"),
        await asyncio.to_thread(django_visit, "kvorum.integrations.django_sessions"),
        *(flask_visit(target, extension) for extension in ("caching", "limiter", "session")),
        slowapi_visit(target),
        limits_visit(target),
        await starlette_visit(kv, "sessions"),
        await starlette_visit(kv, "rate limits"),
        await request_session_visit(kv, stack),
        await openfeature_visit(flags),
    ]
    served = Counter[Visit]()
    has_ended = False

    async def browse(visit: Visit) -> None:
        while not has_ended:
            await visit()
            served[visit] += 1
            await asyncio.sleep(0.02)

    async def all_are_served() -> None:
        served.clear()
        await eventually(lambda: all(served[visit] >= 2 for visit in visits))

    async with asyncio.TaskGroup() as tasks:
        for visit in visits:
            tasks.create_task(browse(visit))
        await all_are_served()
        await asyncio.to_thread(fault, three_nodes, await three_nodes.leader())
        await flags.wait_for(await flags.set("basket", percentage=100), timeout=60)
        await all_are_served()
        has_ended = True


@pytest.mark.usefixtures("stack")
async def test_a_lost_quorum_delays_one_request_and_logs_nobody_out(
    three_nodes: LocalCluster,
) -> None:
    with django_site.cache_settings(three_nodes.target):
        browser = Client()
        browser.get("/log_in")
        leader = await three_nodes.leader()
        three_nodes.kill(leader)
        three_nodes.kill(next(node.name for node in three_nodes.nodes if node.name != leader))
        with pytest.raises(STORE_IS_AWAY):
            browser.get("/whoami")
        for _ in range(3):
            with pytest.raises(STORE_IS_AWAY, match="has not answered since an earlier call"):
                browser.get("/whoami")
        await three_nodes.up()
        browser.raise_request_exception = False
        await eventually(lambda: browser.get("/whoami").content == b"ann")
