"""A site with FastAPI for test_web_servers.py, with the default options of kvorum."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from fastapi import FastAPI, Request

import kvorum
from kvorum.integrations.starlette import RateLimitMiddleware, SessionMiddleware
from kvorum.patterns import FeatureFlags, RateLimiter, SessionStore

kv = kvorum.open(os.environ["KVORUM_TARGET"])
flags = FeatureFlags(kv)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with kv, flags:
        await kv.put("greeting", "hello")
        yield


application = FastAPI(lifespan=lifespan)
application.add_middleware(SessionMiddleware, store=SessionStore(kv, ttl=600), secure=False)
application.add_middleware(
    RateLimitMiddleware,
    limiter=RateLimiter(kv, "site", limit=99_999, window=3600, algorithm="gcra"),
    on_unavailable="refuse",
)


@application.get("/fastapi")
async def page(request: Request) -> dict[str, Any]:
    session = await request.state.session.update(lambda data: {"visits": data.get("visits", 0) + 1})
    greeting = await kv.get("greeting")
    await kv.add("requests")
    return {
        "worker": os.getpid(),
        "visits": session.data["visits"],
        "greeting": greeting and greeting.value,
        "sale": flags.is_enabled("sale"),
    }
