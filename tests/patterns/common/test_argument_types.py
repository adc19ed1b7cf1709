"""Each parameter of each pattern gets values of wrong types. Only `KvorumError` may be raised."""

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, suppress
from functools import partial
from operator import attrgetter
from typing import Any
from uuid import UUID

import pytest

import kvorum
from kvorum import KvorumError, patterns
from kvorum.patterns import sync

pytestmark = pytest.mark.slow

WRONG = [None, UUID(int=1), "high", b"x", 7, 2.5, [None], {None: None}]

VALID: dict[str, Any] = {
    **dict.fromkeys(["name", "key", "id", "identifier", "token", "user", "index", "tags"], "a"),
    **dict.fromkeys(["ttl", "window", "every", "limit", "permits", "revision", "count"], 1),
    **{name: {"a": "a"} for name in ("value", "change", "context", "default", "items")},
    "prefix": "a",
    "keys": ["a"],
    "values": {"a": "a"},
    "data": b"a",
}
"""Arguments for the parameters without a default."""

STOPPED = threading.Event()
STOPPED.set()

WAITING = {"expired", "read", "wait_for"}
"""Methods that wait for an event if their arguments are valid."""


def members(owner: Any, kind: Callable[[Any], bool]) -> list[str]:
    return [name for name, _ in inspect.getmembers(owner, kind) if not name.startswith("_")]


def taking_a_store(module: Any) -> list[str]:
    found = members(module, lambda one: inspect.isclass(one) or inspect.isfunction(one))
    return [name for name in found if name in module.__all__ and "kv" in parameters(module, name)]


def parameters(owner: Any, name: str) -> dict[str, inspect.Parameter]:
    with suppress(ValueError):  # some built-in classes have no signature
        return dict(inspect.signature(attrgetter(name)(owner)).parameters)
    return {}


NAMES = [
    *taking_a_store(patterns),
    *(f"chunked.{name}" for name in ("put", "get", "read", "head", "delete")),
]


class Caller:
    """Calls functions and methods of the patterns, and collects the unexpected errors."""

    def __init__(self, module: Any, kv: Any) -> None:
        self.module, self.kv = module, kv
        self.errors: list[str] = []

    def valid(self, name: str) -> Any:
        async def compute() -> int:
            return 1

        def compute_in_thread() -> int:
            return 1

        if name in ("transaction", "atomic", "writes"):
            return self.kv.atomic()
        if name == "checks":
            return [(self.module.RateLimiter(self.kv, "a", limit=1, window=1), "a", 1)]
        if name == "handler":
            return print
        if name == "fn":
            return compute if self.module is patterns else compute_in_thread
        return self.kv if name == "kv" else VALID.get(name)

    async def call(self, owner: Any, name: str, /, **wrong: Any) -> Any:
        """Call with valid arguments, except for the given one."""
        call = attrgetter(name)(owner)
        for key, parameter in parameters(owner, name).items():
            if parameter.kind is parameter.VAR_KEYWORD:
                continue
            if key in wrong or parameter.default is parameter.empty:
                value = wrong[key] if key in wrong else self.valid(key)
                is_positional = parameter.default is parameter.empty and (
                    parameter.kind is not parameter.KEYWORD_ONLY
                )
                call = partial(call, value) if is_positional else partial(call, **{key: value})
        if name == "run":
            call = partial(call, until_empty=True, stop=wrong.get("stop", STOPPED))
        if name == "acquire" and isinstance(owner, self.module.RateLimiter):
            call = partial(call, wait=wrong.get("wait", 0))
        if name == "consume":
            await self.call(owner, "put")
        async with asyncio.timeout(0.02 if name in WAITING else None):
            result = call()
            if isinstance(result, AsyncIterator):
                return await anext(result, None)
            if isinstance(result, Iterator):
                return next(result, None)
            return await result if inspect.isawaitable(result) else result

    async def attempt(self, owner: Any, name: str, context: str = "", /, **wrong: Any) -> Any:
        if name in WAITING and self.module is sync:
            return None
        try:
            return await self.call(owner, name, **wrong)
        except KvorumError, TimeoutError:
            return None
        except Exception as error:  # noqa: BLE001 - the test reports all of them
            if not (name == "peek" and isinstance(error, KeyError)):  # its result for a miss
                self.errors.append(f"{context} {name}({wrong}): {error!r}")
            return None

    async def use(self, pattern: Any, context: str, *, wrongly: bool) -> None:
        """Call all methods of an object."""
        async with AsyncExitStack() as stack:
            if isinstance(pattern, patterns.FeatureFlags):
                await stack.enter_async_context(pattern)
            if isinstance(pattern, sync.FeatureFlags):
                stack.enter_context(pattern)
            for method in members(pattern, inspect.isroutine):
                if method in ("close", "release") and not wrongly:
                    continue
                for wrong in variations(pattern, method) if wrongly else [{}]:
                    result = await self.attempt(pattern, method, context, **wrong)
                    if isinstance(result, patterns.Held | sync.Held):
                        await self.attempt(pattern, "release", context, held=result)
                    if method == "cached" and result is not None:
                        self.decorated = result(self.valid("fn"))
                        await self.attempt(self, "decorated", f"{context} cached({wrong})")


def variations(owner: Any, name: str) -> list[dict[str, Any]]:
    return [{key: value} for key in parameters(owner, name) for value in WRONG]


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("module", [patterns, sync], ids=["asyncio", "threads"])
async def test_a_wrong_type_raises_an_error_of_kvorum(module: Any, name: str) -> None:
    async with AsyncExitStack() as stack:
        kv = (
            stack.enter_context(kvorum.open_sync("memory:"))
            if module is sync
            else await stack.enter_async_context(kvorum.open("memory:"))
        )
        caller, is_class = Caller(module, kv), name[0].isupper()
        for wrong in variations(module, name):
            result = await caller.attempt(module, name, **wrong)
            if is_class and result is not None:
                await caller.use(result, f"{name}({wrong})", wrongly=False)
        if is_class:
            options = {"indexes": {"a": patterns.Unique("a")}} if name == "Collection" else {}
            await caller.use(await caller.call(module, name, **options), name, wrongly=True)
    assert not caller.errors, "\n".join(caller.errors)
