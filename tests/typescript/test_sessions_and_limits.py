"""Sessions and rate limits in TypeScript have the rules of those in Python."""

from pathlib import Path

import pytest

from kvorum.patterns import SessionStore
from tests.support.node.secured import SecuredNode
from tests.support.typescript import Thrown, both

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SESSIONS = "new SessionStore(kv, {ttlMs: 900_000})"


async def test_sessions(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (_, ts):
        [token, *_] = await ts(f"Promise.all([...Array(130)].map(() => {SESSIONS}.create('ann')))")
        assert await ts(f"(await {SESSIONS}.ofUser('ann')).sessions.length") == 130
        assert await ts(f"(await {SESSIONS}.ofUser('ann', '')).sessions.length") == 100
        for call in (
            "update(token, (data) => { data.theme = 'dark'; })",
            "update(token, async () => ({}))",
            "destroyAll('ann', {keep: 'abc'})",
        ):
            with pytest.raises(Thrown, match="expected"):
                await ts(f"{SESSIONS}.{call}", token=token)


async def test_an_update_that_returns_its_argument_can_remove_a_field(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (_, ts):
        token = await ts(f"{SESSIONS}.create('ann', {{admin: true, theme: 'dark'}})")
        for change, expected in (
            ("() => ({page: 2})", {"admin": True, "theme": "dark", "page": 2}),
            ("(data) => { delete data.admin; return data; }", {"theme": "dark", "page": 2}),
        ):
            assert await ts(f"{SESSIONS}.update(token, {change})", token=token)
            assert await ts(f"(await {SESSIONS}.refresh(token)).data", token=token) == expected


async def test_python_ends_a_login_of_express(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        await ts("""(async () => {
            const { expressStore } = await import("../index.js");
            const { promisify } = await import("node:util");
            const store = expressStore({Store: class {}}, kv, {userField: "user"});
            await promisify(store.set)("id", {cookie: {}, user: 42});
            globalThis.read = () => promisify(store.get)("id");
        })()""")
        sessions = SessionStore(kv, ttl=900)
        [listed] = await sessions.of_user(42)
        assert await ts("(await read()).user") == 42
        assert await sessions.destroy_one(42, listed.id)
        assert await ts("read()") is None


async def test_rate_limits(example: Path, node: SecuredNode) -> None:
    limiter = "new RateLimiter(kv, 'a', {limit: 1, windowMs: 900_000 + n})"
    async with both(example, node) as (_, ts):
        assert [await ts(f"{limiter}.allow('ann')", n=0) for _ in "ab"] == [True, False]
        assert len(await ts(f"{limiter}.check('ann')", n=0)) == 8
        with pytest.raises(Thrown, match="above 10,000"):
            await ts("new RateLimiter(kv, 'a', {limit: 20_000, windowMs: 1})")
        # Each customer can have another window, but not each request.
        for n in range(20):
            assert await ts(f"{limiter}.allow(`customer ${{n}}`)", n=n)
        for n in range(16):
            assert await ts(f"{limiter}.allow('bob')", n=n)
        with pytest.raises(Thrown, match="more than 16 different windows"):
            await ts(f"{limiter}.allow('bob')", n=16)
