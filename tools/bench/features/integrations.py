"""The cases of kvorum's integrations, and of the other backends of the same libraries."""

from importlib import import_module
from typing import Any

import kvorum
from kvorum import patterns
from tools.bench.features import common
from tools.bench.features.cases import FEW, TTL_SECONDS, Calls, Work
from tools.bench.features.library import opened

# Each function imports its library, so that the memory of the other groups does not include it.


def django(work: Work) -> Calls:
    backend, engine = {
        "kvorum": ("kvorum.integrations.django.KvorumCache", "kvorum.integrations.django_sessions"),
        "diskcache": ("diskcache.DjangoCache", "django.contrib.sessions.backends.cache"),
        "Redis": (
            "django.core.cache.backends.redis.RedisCache",
            "django.contrib.sessions.backends.cache",
        ),
    }[work.store]
    options = {"sqlite_synchronous": 2} if work.store == "diskcache" else {}
    if not (settings := import_module("django.conf").settings).configured:
        default = {"BACKEND": backend, "LOCATION": work.target, "OPTIONS": options}
        settings.configure(CACHES={"default": default}, SESSION_ENGINE=engine, SECRET_KEY="bench")
    cache = import_module("django.core.cache").cache
    session_of = import_module(engine).SessionStore
    first = session_of()
    first.update(work.record(0))
    first.save()

    def save(number: int) -> None:
        session = session_of(first.session_key)
        session["age"] = number
        session.save()

    return {
        **common.caches(work, cache.set, cache.get_many),
        "get": lambda _: cache.get(work.key(0))["age"],
        "session load": lambda _: session_of(first.session_key)["age"],
        "session save": save,
    }


def cachelib(work: Work) -> Calls:
    if work.store == "Redis":
        cache = import_module("cachelib").RedisCache(import_module("redis").from_url(work.target))
    else:
        cache = import_module("kvorum.integrations.cachelib").KvorumCache(work.target)
    cache.set(work.name, work.record(0))
    return {
        "get": lambda _: cache.get(work.name)["age"],
        "set": lambda number: cache.set(work.key(number), work.record(number)),
    }


def limits(work: Work) -> Calls:
    library = import_module("limits")
    if work.store == "Redis":
        storage = library.storage.storage_from_string(work.target)
    else:
        import_module("kvorum.integrations.limits")
        storage = library.storage.storage_from_string("kvorum://", target=work.target)
    limit = library.parse("1000 per minute")

    def hits(kind: str, strategy: str) -> Calls:
        limiter = library.strategies.STRATEGIES[strategy](storage)
        return {f"{kind} window": lambda number: limiter.hit(limit, kind, str(number % FEW))}

    return {
        **hits("fixed", "fixed-window"),
        **hits("moving", "moving-window"),
        **hits("sliding", "sliding-window-counter"),
    }


async def starlette(work: Work) -> Calls:
    """Calls the middlewares as a server would, without HTTP."""
    integration = import_module("kvorum.integrations.starlette")
    response = import_module("starlette.responses").Response
    kv = await work.stack.enter_async_context(kvorum.open(work.target, timeout=60))
    sessions = patterns.SessionStore(kv, ttl=TTL_SECONDS)
    token, _ = await sessions.create("Ann", data=work.record(0))

    async def view(scope: dict[str, Any], receive: Any, send: Any) -> None:
        if scope["method"] == "POST":
            scope["session"]["age"] += 1
        elif "session" in scope:
            assert scope["session"]["email"]
        await response()(scope, receive, send)

    async def send(message: dict[str, Any]) -> None:
        assert message.get("status", 200) == 200

    def request(app: Any, method: str, number: int) -> Any:
        scope = {"type": "http", "scheme": "https", "method": method, "path": "/"}
        headers = [(b"cookie", f"session={token}".encode())]
        return app(scope | {"headers": headers, "client": (f"::{number % FEW}", 1)}, None, send)

    limiter = patterns.RateLimiter(kv, work.name, limit=1000, window=60)
    limited = integration.RateLimitMiddleware(view, limiter=limiter)
    with_session = integration.SessionMiddleware(
        view, store=sessions, request_session=True, user_field="name"
    )
    return {
        "rate limit": lambda number: request(limited, "GET", number),
        "session read": lambda number: request(with_session, "GET", number),
        "session write": lambda number: request(with_session, "POST", number),
    }


async def openfeature(work: Work) -> Calls:
    api, provider = (
        import_module("openfeature.api"),
        import_module("kvorum.integrations.openfeature"),
    )
    context = import_module("openfeature.evaluation_context").EvaluationContext
    flags = patterns.FeatureFlags(await work.stack.enter_async_context(kvorum.open(work.target)))
    api.set_provider_and_wait(await work.stack.enter_async_context(provider.KvorumProvider(flags)))
    await flags.set("search", percentage=10)
    client = api.get_client()

    async def evaluate(number: int) -> None:
        assert not client.get_boolean_details("search", False, context(str(number))).error_code

    return {"evaluate": evaluate}


def opentelemetry(work: Work) -> Calls:
    kv = opened(work)
    kv.put(work.name, work.record(0))
    tracers = import_module("opentelemetry.sdk.trace").TracerProvider()
    import_module("kvorum.integrations.opentelemetry").instrument(kv, tracer_provider=tracers)
    return {"get": lambda _: kv.get(work.name).value}
