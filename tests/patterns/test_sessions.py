"""Sessions: cost, expiry, concurrent changes, and secrecy of tokens."""

import asyncio
import json
import logging
import pickle
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import asdict, replace
from datetime import datetime, timedelta
from pathlib import Path
from random import Random
from typing import Any
from uuid import UUID

import pytest
from pydantic import BaseModel

from kvorum import KV, InvalidArgument, InvalidToken, KvorumError, LimitExceeded
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.codecs import BYTES
from kvorum.patterns import Cache
from kvorum.patterns.sessions import MAX_SESSION_BYTES, MAX_SESSION_PAGE, Session, SessionStore
from kvorum.patterns.sessions import sessions as module
from tests.support.client.log_clock import StopClock, log_time
from tests.support.client.round_trips import RoundTrips
from tests.support.client.targets import on_every_kind
from tests.support.eventually import DEADLINE_SECONDS

SECRET_DATA = "what-the-session-holds"


@pytest.fixture
def sessions(kv: KV) -> SessionStore:
    return SessionStore(kv, ttl=300, lifetime=timedelta(hours=1))


@pytest.fixture
def always_due(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each refresh write."""
    find = SessionStore._find

    def due(self: SessionStore, *given: Any) -> Any:
        found = find(self, *given)
        return found and found._replace(is_due=True)

    monkeypatch.setattr(SessionStore, "_find", due)


async def keys_of(kv: KV) -> list[str]:
    return [entry.key async for entry in kv.scan(keys_only=True)]


async def ids_of(sessions: SessionStore, user: str) -> set[str]:
    page = await sessions.of_user(user)
    assert page.complete
    return {session.id for session in page}


# Logging in and out.


async def test_the_life_of_a_session(kv: KV, sessions: SessionStore) -> None:
    token, created = await sessions.create("alice", data={"theme": "dark"})
    assert created.user == "alice"
    assert created.data == {"theme": "dark"}
    assert created.expires_at - created.created_at == timedelta(seconds=300)
    assert await sessions.get(token) == created
    assert await sessions.destroy(token)
    assert await sessions.get(token) is None
    assert await sessions.refresh(token) is None
    assert await sessions.update(token, theme="light") is None
    assert await sessions.rotate(token) is None
    assert not await sessions.destroy(token)
    assert await keys_of(kv) == []


async def test_stores_with_different_names_are_separate(kv: KV, sessions: SessionStore) -> None:
    token, _ = await sessions.create("alice")
    other = SessionStore(kv, ttl=300, name="admin")
    assert await other.get(token) is None
    assert await other.destroy_all("alice") == 0
    assert await sessions.get(token) is not None


async def test_the_type_that_the_store_was_opened_with_does_not_matter(
    kv: KV, sessions: SessionStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kv, "_codec", BYTES)
    token, _ = await sessions.create("alice", data={"a": 1})
    assert await sessions.update(token, b=2) is not None
    token = await sessions.rotate(token) or ""
    [session] = await sessions.of_user("alice")
    assert await sessions.get(token) == session
    assert session.data == {"a": 1, "b": 2}


async def test_round_trips(
    sessions: SessionStore, round_trips: RoundTrips, always_due: None
) -> None:
    async def cost(awaitable: Any) -> list[str | None]:
        round_trips.reset()
        await awaitable
        return list(round_trips.requests)

    assert await cost(sessions.create("alice")) == ["txn"]
    token, session = await sessions.create("alice")
    assert await cost(sessions.get(token)) == ["list"]
    assert await cost(sessions.refresh(token)) == ["list", "txn"]
    assert await cost(sessions.update(token, a=1)) == ["list", "txn"]
    assert await cost(sessions.of_user("alice")) == ["list", "txn"]
    assert await cost(sessions.of_user("bob")) == ["list"]
    assert await cost(sessions.rotate(token)) == ["list", "txn"]
    assert await cost(sessions.get(token)) == ["list"]
    assert await cost(sessions.destroy(token)) == ["txn"]
    assert await cost(sessions.destroy_one("alice", session.id)) == ["list", "txn"]
    assert await cost(sessions.destroy_all("alice")) == ["list", "txn"]


# Expiry.


async def test_a_refresh_writes_after_a_tenth_of_the_idle_time(
    kv: KV, round_trips: RoundTrips
) -> None:
    sessions = SessionStore(kv, ttl=5)
    token, created = await sessions.create("alice")
    async with asyncio.timeout(DEADLINE_SECONDS):
        while True:
            read_before = await log_time(kv)
            round_trips.reset()
            session = await sessions.refresh(token)
            assert session is not None
            if round_trips.requests != ["list"]:
                break
            assert session == created
            assert read_before - created.created_at < timedelta(seconds=1)
            await asyncio.sleep(0.005)
    assert round_trips.requests == ["list", "txn"]
    assert timedelta(seconds=0.5) <= session.expires_at - created.expires_at
    assert session == await sessions.get(token)


async def test_a_session_ends_exactly_after_its_idle_time(
    sessions: SessionStore, stop_clock: StopClock
) -> None:
    token, created = await sessions.create("alice")
    await check_end(sessions, token, created.created_at + timedelta(seconds=300), stop_clock)


@pytest.mark.parametrize(("ttl", "seconds"), [(10, 10), (900, 900), (timedelta(days=30), 3600)])
async def test_a_session_can_have_its_own_idle_time(
    sessions: SessionStore, stop_clock: StopClock, ttl: Any, seconds: int
) -> None:
    token, created = await sessions.create("alice", ttl=ttl)
    assert created.expires_at == created.created_at + timedelta(seconds=seconds)
    await check_end(sessions, token, created.expires_at, stop_clock)


async def test_an_active_session_ends_at_its_maximum_age(kv: KV, stop_clock: StopClock) -> None:
    sessions = SessionStore(kv, ttl=300, lifetime=600)
    token, created = await sessions.create("alice")
    for seconds in (200, 400):
        stop_clock(created.created_at + timedelta(seconds=seconds))
        assert await sessions.refresh(token) is not None
    token = await sessions.rotate(token) or ""
    await check_end(sessions, token, created.created_at + timedelta(seconds=600), stop_clock)


async def check_end(
    sessions: SessionStore, token: str, end: datetime, stop_clock: StopClock
) -> None:
    """Check that the session of alice ends exactly at this time of the log."""
    stop_clock(end - timedelta(milliseconds=1))
    session = await sessions.get(token)
    assert session is not None
    assert session.expires_at == end
    stop_clock(end)
    for method in (sessions.get, sessions.refresh, sessions.update, sessions.rotate):
        assert await method(token) is None
    assert await ids_of(sessions, "alice") == set()


async def test_an_update_does_not_change_the_expiry_time(
    sessions: SessionStore, stop_clock: StopClock
) -> None:
    token, created = await sessions.create("alice", data={"a": 1})
    stop_clock(created.created_at + timedelta(seconds=20))
    updated = await sessions.update(token, b=2)
    assert updated is not None
    assert updated.expires_at == created.expires_at
    assert await sessions.get(token) == updated


async def test_data_without_a_life_record_is_not_a_session_and_expires(
    kv: KV, stop_clock: StopClock
) -> None:
    sessions = SessionStore(kv, ttl=300)
    token, created = await sessions.create("alice")
    stop_clock(created.created_at + timedelta(seconds=150))
    assert await sessions.update(token, a=1) is not None
    data = await kv.get(f"session:{created.id}:data")
    assert data is not None
    assert data.expires_at is not None
    assert data.expires_at > created.expires_at
    stop_clock(created.expires_at)
    assert await sessions.get(token) is None
    assert await sessions.update(token, a=2) is None
    stop_clock(data.expires_at)
    assert await keys_of(kv) == []


# Changes.


async def test_returned_data_equals_stored_data(sessions: SessionStore) -> None:
    class Profile(BaseModel):
        name: str

    given = {"profile": Profile(name="alice"), "sizes": (1, 2)}
    token, created = await sessions.create("alice", data=given)
    assert created.data == {"profile": {"name": "alice"}, "sizes": [1, 2]}
    assert await sessions.get(token) == created == await sessions.update(token, given)


async def test_concurrent_updates_by_functions_lose_nothing(sessions: SessionStore) -> None:
    token, _ = await sessions.create("alice", data={"theme": "dark"})

    def append(item: int) -> Callable[[dict[str, Any]], dict[str, Any]]:
        return lambda data: {"cart": [*data.get("cart", []), item]}

    await asyncio.gather(*(sessions.update(token, append(n)) for n in range(5)))
    session = await sessions.update(token, lambda data: {"count": len(data["cart"])}, last=True)
    assert session is not None
    assert session == await sessions.get(token)
    data = dict(session.data)
    assert sorted(data.pop("cart")) == [0, 1, 2, 3, 4]
    assert data == {"theme": "dark", "count": 5, "last": True}
    with pytest.raises(InvalidArgument):
        await sessions.update(token, lambda data: None)  # type: ignore[arg-type]  # wrong


async def test_an_update_does_not_trust_a_known_session(kv: KV, sessions: SessionStore) -> None:
    token, known = await sessions.create("alice", data={"cart": []})

    async def updated(**fields: Any) -> Any:
        session = await sessions.update(token, fields, known)
        assert session == await sessions.get(token)
        return session and session.data

    await updated(a=1)
    assert await updated(b=2) == {"cart": [], "a": 1, "b": 2}
    known = await sessions.get(token) or known
    for change in ("pen", object()):
        dict(known.data)["cart"].append(change)
        assert await updated() == {"cart": [], "a": 1, "b": 2}
    known = await sessions.get(token) or known
    rotated = await sessions.rotate(token) or ""
    assert await updated(c=3) is None
    assert await sessions.update(rotated, {}, known) == await sessions.get(rotated)
    assert (await sessions.get(rotated) or known).data == {"cart": [], "a": 1, "b": 2}
    assert await kv.ttl(f"session:{known.id}:data")


async def test_a_login_replaces_the_previous_session(kv: KV, sessions: SessionStore) -> None:
    anonymous, _ = await sessions.create(data={"cart": ["pen"], "theme": "dark"})
    alice, session = await sessions.create("alice", data={"theme": "light"}, replaces=anonymous)
    assert session.data == {"cart": ["pen"], "theme": "light"}
    assert await sessions.get(alice) == session
    assert await sessions.get(anonymous) is None
    # The data of a user is not copied to the session of another one.
    bob, session = await sessions.create("bob", replaces=alice)
    assert session.data == {}
    assert await ids_of(sessions, "alice") == set()
    assert [await sessions.is_retired(one) for one in (anonymous, alice, bob)] == [
        True,
        True,
        False,
    ]
    rotated = await sessions.rotate(bob)
    assert rotated is not None
    assert await sessions.is_retired(bob)
    assert await sessions.destroy(rotated, retire=True)
    assert await sessions.is_retired(rotated)
    retired = [entry async for entry in kv.scan()]
    assert [entry.key.split(":")[1] for entry in retired] == ["retired"] * 4
    assert all(entry.expires_at is not None for entry in retired)


async def test_a_login_copies_concurrent_updates(
    sessions: SessionStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    token, _ = await sessions.create(data={"cart": []})
    read, updates = SessionStore._read, iter([{"cart": ["pen"]}])

    async def late(self: SessionStore, *given: Any) -> Any:
        found = await read(self, *given)
        if (update := next(updates, None)) is not None:
            assert await sessions.update(token, update) is not None
        return found

    monkeypatch.setattr(SessionStore, "_read", late)
    _, session = await sessions.create("alice", replaces=token)
    assert session.data == {"cart": ["pen"]}


async def test_a_late_update_does_not_restore_a_session(
    kv: KV, sessions: SessionStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    token, _ = await sessions.create("alice", data={"a": 1})
    encode = module.encode_data

    async def destroy() -> None:
        assert await sessions.destroy(token)

    destroying: list[asyncio.Task[None]] = []

    def late(data: dict[str, Any]) -> bytes:
        if not destroying:
            destroying.append(asyncio.create_task(destroy()))
        return encode(data)

    monkeypatch.setattr(module, "encode_data", late)
    # `destroy` is sent before the commit. The session is gone in both orders.
    await sessions.update(token, a=2)
    await asyncio.gather(*destroying)
    assert await sessions.get(token) is None
    assert [key for key in await keys_of(kv) if ":life:" in key] == []


# Sessions of a user.


async def test_sessions_of_a_user_in_pages(sessions: SessionStore) -> None:
    made = await asyncio.gather(*(sessions.create("a:b", data={"n": n}) for n in range(7)))
    await sessions.create("a")
    await sessions.create("a:b:c")
    found: list[Session] = []
    cursor = None
    for size in (3, 3, 1):
        page = await sessions.of_user("a:b", limit=3, cursor=cursor)
        assert len(page) == size
        found += page
        cursor = page.cursor
        assert page.complete is (size == 1)
    by_id = {session.id: session for session in found}
    assert by_id == {session.id: session for _, session in made}


async def test_ended_sessions_do_not_shorten_a_page(kv: KV, sessions: SessionStore) -> None:
    await asyncio.gather(*(sessions.create("ann") for _ in range(8)))
    ids = [session.id for session in await sessions.of_user("ann")]
    for ended in (ids.pop(3), ids.pop(0), ids.pop(0)):
        assert await kv.delete(f"session:{ended}:end")  # As at the end of its lifetime.
    first = await sessions.of_user("ann", limit=3)
    last = await sessions.of_user("ann", limit=3, cursor=first.cursor)
    assert [[one.id for one in page] for page in (first, last)] == [ids[:3], ids[3:]]
    assert (first.complete, last.complete) == (False, True)


async def test_a_page_can_contain_the_largest_sessions(sessions: SessionStore) -> None:
    largest = {"x": "x" * (MAX_SESSION_BYTES - len('{"x":""}'))}
    for _ in range(3):
        await sessions.create("alice", data=largest)
    assert [session.data for session in await sessions.of_user("alice")] == [largest] * 3
    assert MAX_SESSION_PAGE * MAX_SESSION_BYTES < 32 * 2**20


async def test_all_sessions_of_a_user_end(kv: KV, sessions: SessionStore) -> None:
    """Also if one transaction cannot delete all of them."""
    count = 2 * MAX_SESSION_PAGE + 10
    await asyncio.gather(*(sessions.create("alice") for _ in range(count)))
    kept, _ = await sessions.create("bob")
    assert await sessions.destroy_all("alice") == count
    assert await sessions.destroy_all("alice") == 0
    assert await sessions.get(kept) is not None
    assert {key.split(":")[1] for key in await keys_of(kv)} == {kept[:16]}


@on_every_kind
async def test_sessions_that_are_rotated_during_destroy_all_end_too(sessions: SessionStore) -> None:
    tokens = [(await sessions.create("alice"))[0] for _ in range(20)]

    async def rotating(token: str) -> str:
        while (new := await sessions.rotate(token)) is not None:
            token = new
        return token

    racing = [asyncio.create_task(rotating(token)) for token in tokens]
    await sessions.destroy_all("alice")
    assert await ids_of(sessions, "alice") == set()
    for last in await asyncio.gather(*racing):
        assert await sessions.get(last) is None


# Tokens.


def altered(token: str) -> Iterator[object]:
    yield from ("", token[:-1], token + "A", " " + token[1:], token.replace(token[20], "é"))
    yield from (None, 5, token.encode())
    yield ("B" if token[0] == "A" else "A") + token[1:]
    yield token[:-1] + ("B" if token[-1] == "A" else "A")
    body = bytearray(urlsafe_b64decode(token))
    body[30] ^= 1
    yield urlsafe_b64encode(body).decode()


async def test_an_invalid_token_is_an_error_without_a_round_trip(
    sessions: SessionStore, round_trips: RoundTrips
) -> None:
    token, _ = await sessions.create("alice")
    round_trips.reset()
    for wrong in altered(token):
        for method in (sessions.get, sessions.refresh, sessions.rotate, sessions.destroy):
            with pytest.raises(InvalidToken) as raised:
                await method(wrong)  # type: ignore[arg-type]  # some are no text
            assert not wrong or str(wrong) not in f"{raised.value} {raised.value.metadata}"
    assert round_trips.count == 0


async def test_a_token_is_long_and_random(sessions: SessionStore) -> None:
    tokens = [(await sessions.create("alice"))[0] for _ in range(50)]
    assert len({token[16:] for token in tokens}) == 50
    assert {len(urlsafe_b64decode(token)) for token in tokens} == {12 + 32 + 4}


async def test_an_id_does_not_reveal_a_token(sessions: SessionStore) -> None:
    token, session = await sessions.create("alice")
    forged = module.Token.new(urlsafe_b64decode(session.id)).text
    assert forged[:16] == token[:16]
    for method in (sessions.get, sessions.refresh, sessions.update, sessions.rotate):
        assert await method(forged) is None
    assert not await sessions.destroy(forged)
    assert await sessions.get(token) == session


@on_every_kind
async def test_no_token_is_in_the_store_its_files_or_logs(
    request: pytest.FixtureRequest,
    kv: KV,
    target: str,
    always_due: None,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG)
    sessions = SessionStore(kv, ttl=300)
    token, session = await sessions.create("alice", data={"secret": SECRET_DATA})
    await sessions.refresh(token)
    await sessions.update(token, more=1)
    rotated = await sessions.rotate(token)
    assert rotated is not None
    other, _ = await sessions.create("bob")
    await sessions.destroy(other)
    secrets = [part for one in (token, rotated, other) for part in (one, one[16:], one[16:59])]
    entries = [entry async for entry in kv.scan()]
    held = "".join(f"{json.dumps([entry.key, entry.value])} {entry}" for entry in entries).encode()
    assert session.id.encode() in held
    if target != "memory:":
        local: LocalCluster | None = None
        if target.startswith("kvorum://"):
            local = request.getfixturevalue("three_nodes")
        files = files_of(Path(target) if local is None else local.directory)
        assert session.id.encode() in files  # the test would find a token
        held += files
    held += caplog.text.encode()
    assert [secret for secret in secrets if secret.encode() in held] == []
    shown = f"{session!r} {sessions!r} {module.Token(token)!r} {await sessions.of_user('alice')!r}"
    assert [part for part in (*secrets, SECRET_DATA) if part in caplog.text + shown] == []


def files_of(directory: Path) -> bytes:
    return b"".join(path.read_bytes() for path in directory.rglob("*") if path.is_file())


# Invalid arguments.


@pytest.mark.parametrize(
    "options",
    [
        {"ttl": 0},
        {"ttl": None},
        {"ttl": -1},
        {"ttl": float("nan")},
        {"ttl": 10, "lifetime": 5},
        {"ttl": 10, "lifetime": 0},
        {"ttl": 10, "name": ""},
        {"ttl": 10, "name": "a:b"},
    ],
)
async def test_invalid_arguments_of_a_store_are_refused(kv: KV, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument):
        SessionStore(kv, **options)


@pytest.mark.parametrize(
    ("data", "error"),
    [
        ([1], InvalidArgument),
        ({"a": object()}, InvalidArgument),
        ({"a": float("nan")}, InvalidArgument),
        ({"a": SECRET_DATA + "\udcff"}, InvalidArgument),
        ({1: SECRET_DATA}, InvalidArgument),
        ({"a": {1: SECRET_DATA}}, InvalidArgument),
        ({"a": [{"b": {None: SECRET_DATA}}]}, InvalidArgument),
        ({"a": SECRET_DATA * MAX_SESSION_BYTES}, LimitExceeded),
    ],
)
async def test_invalid_data_is_refused_and_not_shown(
    kv: KV, sessions: SessionStore, data: Any, error: type[KvorumError]
) -> None:
    token, session = await sessions.create("alice")
    for write in (lambda: sessions.create("bob", data=data), lambda: sessions.update(token, data)):
        with pytest.raises(error) as raised:
            await write()
        assert SECRET_DATA not in repr(raised.value)
        assert raised.value.__suppress_context__ or raised.value.__context__ is None
    assert await sessions.get(token) == session
    assert {key.split(":")[1] for key in await keys_of(kv)} == {session.id}


@pytest.mark.parametrize("user", ["", True, 1.5, "x" * 5000])
async def test_invalid_users_are_refused(kv: KV, sessions: SessionStore, user: Any) -> None:
    with pytest.raises(InvalidArgument):
        await sessions.create(user)
    assert await keys_of(kv) == []


async def test_invalid_pages_and_fields_are_refused(sessions: SessionStore) -> None:
    token, _ = await sessions.create("alice")
    with pytest.raises(LimitExceeded):
        await sessions.of_user("alice", limit=MAX_SESSION_PAGE + 1)
    with pytest.raises(InvalidArgument):
        await sessions.of_user("alice", limit=0)
    for remove in ("theme", 5, None, [5]):
        with pytest.raises(InvalidArgument):
            await sessions.update(token, remove=remove)  # type: ignore[arg-type]  # wrong


@pytest.mark.parametrize("user", [0, UUID(int=7)])
async def test_a_user_is_the_same_as_the_text_of_its_id(sessions: SessionStore, user: Any) -> None:
    created = await asyncio.gather(*(sessions.create(one, ttl=600) for one in (user, str(user))))
    assert [session.user for session in await sessions.of_user(user)] == [str(user)] * 2
    assert await sessions.destroy_one(user, created[1][1].id)
    assert await sessions.destroy_all(user) == 1


async def test_one_caller_pops_a_field_also_from_a_full_partition(kv: KV) -> None:
    await kv.namespaces.create("shop", quota=100_000, partitions=2)
    sessions = SessionStore(shop := kv.namespace("shop"), name="{a}", ttl=60)
    token, session = await sessions.create(42, data={"a": None, "b": 2, "c": 3}, ttl=600)
    await shop.put("{a}", Random(1).randbytes(50_000), type="bytes")
    assert await sessions.update(token, None, session, remove=["c"])
    popped = await asyncio.gather(*(sessions.pop(token, "a", "absent") for _ in range(5)))
    assert sorted(popped, key=bool) == [None] + ["absent"] * 4
    assert await sessions.get(token) == replace(session, data={"b": 2})
    await sessions.destroy(token)
    assert await sessions.pop(token, "b") is None


CHANGES: list[Callable[[Any], object]] = [
    lambda data: data.__setitem__("theme", "dark"),
    lambda data: data.pop("cart"),
    lambda data: data.clear(),
    lambda data: data.setdefault("theme", "dark"),
    lambda data: data["cart"].append("pen"),
    lambda data: data["cart"].sort(key=str),
    lambda data: data["cart"][0].update(count=2),
    lambda data: [value.clear() for value in data.values()],
    lambda data: [value.clear() for _, value in data.items()],
]


async def test_a_change_of_the_data_raises_and_a_copy_accepts_it(sessions: SessionStore) -> None:
    stored = {"cart": [{"count": 1}]}
    token, created = await sessions.create("ann", data=stored)
    read = [await sessions.refresh(token), await sessions.update(token, {})]
    for session in [created, *read, *await sessions.of_user("ann")]:
        assert session is not None
        for change in CHANGES:
            with pytest.raises(InvalidArgument, match="`update`"):
                change(session.data)
            change(deepcopy(session.data))
        assert json.loads(json.dumps(session.data)) == asdict(session)["data"] == stored
        assert b"read_only" not in pickle.dumps([session, session.data["cart"]])
    data = dict(created.data)
    data["cart"].append("pen")
    assert (await sessions.update(token, data) or created).data == {"cart": [{"count": 1}, "pen"]}


async def test_a_list_from_get_accepts_the_second_item_like_the_first(
    sessions: SessionStore,
) -> None:
    token, session = await sessions.create()
    for item in "book", "pen":
        cart = session.data.get("cart", [])
        cart.append(item)
        assert item not in session.data.get("cart", [])
        session = await sessions.update(token, cart=cart) or session
    assert session.data == {"cart": ["book", "pen"]}


async def test_a_cached_function_takes_the_data_like_plain_values(kv: KV) -> None:
    stored = {"cart": [{"count": 1, "name": "pen"}], "theme": "dark"}
    _, session = await SessionStore(kv, ttl=60).create("ann", data=stored)
    calls = []

    @Cache(kv, "carts", ttl=60).cached(ignore=["calls"])
    async def cart_in(data: Any) -> dict[str, Any]:
        calls.append(data)
        return {"cart": data["cart"]}

    assert await cart_in(session.data) == await cart_in(stored) == {"cart": stored["cart"]}
    assert len(calls) == 1


async def test_update_does_not_take_a_ttl_for_a_field(sessions: SessionStore) -> None:
    token, session = await sessions.create("ann")
    with pytest.raises(InvalidArgument, match="only create"):
        await sessions.update(token, ttl=60)
    assert (await sessions.update(token, {"ttl": 60}) or session).data == {"ttl": 60}


async def test_without_a_limit_all_sessions_of_a_user_are_read(sessions: SessionStore) -> None:
    created = await asyncio.gather(*(sessions.create("ann") for _ in range(MAX_SESSION_PAGE + 1)))
    found = await sessions.of_user("ann")
    assert sorted(one.id for one in found) == sorted(one.id for _, one in created)
    assert (found.complete, found.cursor) == (True, None)
    first = await sessions.of_user("ann", limit=1)
    assert len(await sessions.of_user("ann", cursor=first.cursor)) == MAX_SESSION_PAGE
    assert len(await sessions.of_user("ann", cursor=None)) == MAX_SESSION_PAGE
