"""Sessions of users."""

from datetime import timedelta

import pytest

from kvorum import KV, InvalidArgument
from kvorum.patterns import SessionStore
from tests.conformance.helpers import HOUR, T, present
from tests.conformance.with_tasks import concurrently


async def test_the_life_of_a_session(kv: KV) -> None:
    sessions = SessionStore(kv, ttl=300, lifetime=HOUR, name=T)
    old, created = await sessions.create("alice", data={"a": 1, "gone": 1})
    assert (created.user, created.data) == ("alice", {"a": 1, "gone": 1})
    assert created.expires_at - created.created_at == timedelta(seconds=300)
    assert await sessions.get(old) == created
    assert await sessions.refresh(old) is not None
    await concurrently(lambda name: sessions.update(old, {name: 0}), ["timeout", "two words"])
    updated = present(
        await sessions.update(old, lambda data: {"a": data["a"] + 1}, remove=["gone"])
    )
    assert updated.data == {"a": 2, "timeout": 0, "two words": 0}
    assert await sessions.get(old) == updated

    [new] = [token for token in await concurrently(sessions.rotate, [old] * 3) if token]
    for refused in (sessions.get, sessions.refresh, sessions.update, sessions.rotate):
        assert await refused(old) is None
    assert not await sessions.destroy(old)
    [session] = await sessions.of_user("alice")
    assert await sessions.get(new) == session
    assert (session.id, session.created_at) == (created.id, created.created_at)
    assert (session.user, session.data) == ("alice", updated.data)
    assert await sessions.destroy(new)
    assert await sessions.get(new) is None


async def test_logging_in_and_out(kv: KV) -> None:
    sessions = SessionStore(kv, ttl=300, name=T)
    anonymous, visit = await sessions.create()
    assert (visit.user, visit.data, await sessions.get(anonymous)) == (None, {}, visit)
    token, session = await sessions.create("alice", replaces=anonymous)
    assert await sessions.is_retired(anonymous)
    other, _ = await sessions.create("alice")
    assert not await sessions.destroy_one("bob", session.id)
    assert not await sessions.destroy_one("alice", "nonsense")
    assert await sessions.destroy_one("alice", session.id)
    assert not await sessions.destroy_one("alice", session.id)
    assert await sessions.get(token) is None
    assert await sessions.destroy_all("alice") == 1
    assert await sessions.get(other) is None


async def test_logging_out_the_other_devices(kv: KV) -> None:
    sessions = SessionStore(kv, ttl=300, name=T)
    token, session = await sessions.create("alice")
    await sessions.create("alice")
    with pytest.raises(InvalidArgument, match="not its token"):
        await sessions.destroy_all("alice", keep=token)
    assert await sessions.destroy_all("alice", keep=session.id) == 1
    assert await sessions.destroy_all("alice", keep=session.id) == 0
    assert list(await sessions.of_user("alice")) == [session]


async def test_one_of_concurrent_logins_remains(kv: KV) -> None:
    async def log_in(_: int) -> None:
        _token, session = await sessions.create("alice")
        await sessions.destroy_all("alice", keep=session.id)

    sessions = SessionStore(kv, ttl=300, name=T)
    await concurrently(log_in, range(3))
    [first] = await sessions.of_user("alice")
    _, second = await sessions.create("alice")
    assert await sessions.destroy_all("alice", keep=first.id) == 1
    assert await sessions.destroy_all("alice", keep=second.id) == 0
    assert list(await sessions.of_user("alice")) == [first]
    assert await sessions.destroy_all("alice") == 1


async def test_keeping_a_session_that_has_logged_out_ends_all_others(kv: KV) -> None:
    sessions = SessionStore(kv, ttl=300, name=T)
    token, session = await sessions.create("alice")
    await sessions.create("alice")
    await sessions.destroy(token, retire=True)
    assert await sessions.destroy_all("alice", keep=session.id) == 1
    with pytest.raises(InvalidArgument, match="user of a session cannot be empty"):
        await sessions.create("")
