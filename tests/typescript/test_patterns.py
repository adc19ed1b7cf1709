"""client/typescript and Python's patterns work on the same data."""

import asyncio
import re
from datetime import timedelta
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

import kvorum
from kvorum import KV, UniqueViolation
from kvorum._base.security.certificates import CertificateDirectory, Kind
from kvorum._base.security.connection import Security
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.local_tls import certificates_of, create_certificates, tls_of
from kvorum.patterns import (
    Cache,
    Collection,
    Counter,
    Expiring,
    FeatureFlags,
    Index,
    Paginator,
    RateLimiter,
    SessionStore,
    Unique,
    batch_put,
)
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import Certificates, SecuredNode, create_users
from tests.support.typescript import (
    USERS,
    Thrown,
    TypeScript,
    bookings,
    both,
    connected,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


# Each scenario gets a new `text`. The names have hash tags, so that they work with partitions.

TEXT = "東京:100%😀"
CACHE = "new Cache(kv, '{pages}', {ttlMs: 900_000})"
SESSIONS = "new SessionStore(kv, {ttlMs: 900_000, lifetimeMs: 1_800_000}, '{session}')"


async def counters(kv: KV, ts: TypeScript, text: str) -> None:
    ours, theirs = Counter(kv, "views", of=text), "new Counter(kv, 'views', {of: text})"
    start = await ours.add(2**60)
    sums = await asyncio.gather(
        *(ts(f"{theirs}.add()", text=text) for _ in range(20)), *(ours.add() for _ in range(20))
    )
    assert sorted(int(one) - start for one in sums) == list(range(1, 41))
    assert await ours.get() == int(await ts(f"{theirs}.get()", text=text)) == start + 40


async def rate_limits(kv: KV, ts: TypeScript, text: str) -> None:
    ours = RateLimiter(kv, "api", limit=15, window=3600)
    theirs = "new RateLimiter(kv, 'api', {limit: 15, windowMs: 3_600_000})"
    decisions = await asyncio.gather(
        *(ts(f"(await {theirs}.check(text)).allowed", text=text) for _ in range(10)),
        *(ours.check(text) for _ in range(10)),
    )
    assert sum(map(bool, decisions)) == 15
    large = await ts(f"{theirs}.check(text, 16)", text=text)
    assert (large["allowed"], large["isTooLarge"], large["retryAfterMs"]) == (
        False,
        True,
        3_600_000,
    )
    await ours.reset(text)
    first, second = await ours.check(text, 5), await ts(f"{theirs}.check(text, 6)", text=text)
    assert await ours.adjust(second["receipt"], -4)
    assert not await ts(f"{theirs}.adjust(receipt, -1)", receipt=second["receipt"])
    await ts(f"kv.transaction((txn) => {theirs}.adjustIn(txn, receipt, -9))", receipt=first.receipt)
    assert (await ours.peek(text)).remaining == 13
    free = await ts(f"{theirs}.check(text, 0)", text=text)
    assert await ours.adjust(free["receipt"], 14)
    refusal = await ts(f"{theirs}.check(text, 0)", text=text)
    assert (refusal["allowed"], refusal["receipt"]) == (False, "")
    assert refusal["retryAfterMs"] > 0


async def unique_values(kv: KV, ts: TypeScript, text: str) -> None:
    indexes = {"email": Unique("email"), "place": Index(("email", "floor"))}
    users, user = Collection(kv, "{user}", indexes=indexes), {"email": text, "floor": -12}
    put = f"{USERS}.put(id, user, 0n).catch((error) => error.reason)"
    results = await asyncio.gather(
        users.create(f"py{text}", user), ts(put, id=f"ts{text}", user=user), return_exceptions=True
    )
    assert (type(results[0]), results[1]) in [(int, "UNIQUE_VIOLATION"), (UniqueViolation, True)]
    [owner] = await users.find("place", (text, -12))
    [found] = (await ts(f"{USERS}.find('place', [text, -12])", text=text))["entries"]
    assert (found["id"], found["value"]) == (owner.key, user)

    await ts(f"{USERS}.delete(id)", id=owner.key)
    assert await ts(put, id=text, user=user) is True
    assert await ts(put, id=text, user=user) is False
    assert await ts(f"(await {USERS}.get(text)).value", text=text) == user
    with pytest.raises(UniqueViolation):
        await users.create("late", user)


async def sessions(kv: KV, ts: TypeScript, text: str) -> None:
    ours = SessionStore(kv, ttl=900, lifetime=1800, name="{session}")
    first, _ = await ours.create(text, data={"n": 0})
    second = await ts(f"{SESSIONS}.create(text, {{n: 0}})", text=text)
    for token in (first, second):
        await asyncio.gather(
            ts(f"{SESSIONS}.update(token, (data) => ({{n: data.n + 1}}))", token=token),
            ours.update(token, lambda data: {"n": data["n"] + 1}),
        )
        seen = await ts(f"{SESSIONS}.refresh(token)", token=token)
        assert seen == {"id": token[:16], "user": text, "data": {"n": 2}}
    assert await ts(f"{SESSIONS}.destroy(token)", token=first)
    assert await ours.get(first) is None
    assert await ours.destroy_all(text) == 1
    assert await ts(f"{SESSIONS}.refresh(token)", token=second) is None


async def cursors(kv: KV, ts: TypeScript, text: str) -> None:
    prefix = f"{{rows}}{text}:"
    rows = {prefix + name: name for name in ("a", "\uff5e", "😀")}  # UTF-16 has another order.
    await ts("batchPut(kv, rows)", rows=rows)
    ours = Paginator(kv, prefix, page_size=1)
    first = await ours.page()
    second = await ts("page(kv, prefix, {cursor, size: 1})", prefix=prefix, cursor=first.cursor)
    [third] = await ours.page(second["cursor"])
    assert [first.entries[0].key, second["entries"][0]["key"], third.key] == list(rows)
    page = await ts("kv.list({prefix, limit: 2})", prefix=prefix)
    rest = await ts("kv.list({prefix, cursor})", prefix=prefix, cursor=page["cursor"])
    assert [(one["key"], one["value"]) for one in page["entries"]] == list(rows.items())[:2]
    assert ([one["key"] for one in rest["entries"]], rest["cursor"]) == ([third.key], "")
    await ts("batchDelete(kv, [key])", key=third.key)
    assert await ts("batchGet(kv, keys)", keys=list(rows)) == ["a", "\uff5e", None]


async def invalidations(kv: KV, ts: TypeScript, text: str) -> None:
    ours = Cache(kv, "{pages}", ttl=900)
    await ours.set(text, "py", tags=[text])
    assert await ts(f"{CACHE}.get(text)", text=text) == "py"
    await ts(f"{CACHE}.invalidate(text)", text=text)
    assert await ours.get(text) is None
    assert await ts(f"{CACHE}.getOrCompute(text, [text, 'new'], () => 'ts')", text=text) == "ts"
    assert await ours.get(text) == "ts"
    await ours.invalidate(text)
    assert await ts(f"{CACHE}.get(text)", text=text) is None
    assert await ts(f"{CACHE}.set(text, 'untagged')", text=text)
    assert await ours.get(text) == "untagged"
    assert await ts(f"{CACHE}.delete(text)", text=text)
    assert await ours.get(text) is None
    assert await ts(f"{CACHE}.set(text, 'set', [text])", text=text)
    assert await ours.get(text) == "set"
    await ours.invalidate(text)
    assert await ours.get(text) is None


async def expiring_values(kv: KV, ts: TypeScript, text: str) -> None:
    ours, theirs = Expiring(kv, "code", ttl=9000), "new Expiring(kv, 'code', {ttlMs: 900_000})"
    await ts(f"{theirs}.put(text, 1)", text=text)
    assert 0 < (await ours.ttl(text) or 0) <= 900
    await ours.put(text, 2)
    assert await ts(f"await {theirs}.touch(text) && {theirs}.get(text)", text=text) == 2
    assert 0 < (await ours.ttl(text) or 0) <= 900
    assert await ts(f"{theirs}.delete(text)", text=text)
    assert await ours.get(text) is None


async def plain_values(kv: KV, ts: TypeScript, text: str) -> None:
    await ts("kv.put(text, 1, {ttlMs: 900_000})", text=text)
    revision = await ts("kv.putJson(text, [text], {keepTtl: true})", text=text)
    entry = await kv.get(text)
    assert entry is not None
    assert (entry.value, entry.revision) == ([text], int(revision))
    assert 0 < (await kv.ttl(text) or 0) <= 900
    await kv.put(text, {text: 0.1})
    assert await ts("[await kv.get(text), await kv.getJson(text)]", text=text) == [{text: 0.1}] * 2
    assert [await ts("kv.delete(text)", text=text) for _ in range(2)] == [True, False]
    assert await ts("await kv.get(text) === undefined", text=text)


async def flags(kv: KV, ts: TypeScript, text: str) -> None:
    users = [f"{text}{number}" if number % 2 else str(number) for number in range(2000)]
    weights = {"😀": 1, "\uff5e": 2.5, "a": 3}
    async with FeatureFlags(kv, "{flag}") as ours:
        await ours.set("new", percentage=33.3, salt=text, variants=weights, weights=weights)
        values = [ours.explain("new", {"user_id": user}).value for user in users]
    theirs = await ts(
        "readFlag(kv, 'new', '{flag}').then((flag) => users.map((u) => evaluate(flag, u).value))",
        users=users,
    )
    assert theirs == values
    assert set(theirs) == {None, *weights.values()}


WITH_EVICTION = (counters, rate_limits, cursors, invalidations, expiring_values, plain_values)
SCENARIOS = (*WITH_EVICTION, unique_values, sessions, flags)


@pytest.mark.cluster
async def test_both_languages_share_the_patterns_while_the_leader_is_killed(
    example: Path, empty_cluster: LocalCluster
) -> None:
    cluster = empty_cluster
    await cluster.up(nodes=3, base_port=0, flags=create_certificates(cluster.directory))
    addresses = [node.address for node in cluster.nodes]
    async with AccessAdmin(addresses, security=Security(tls_of(cluster.directory))) as admin:
        token = (await create_users(admin))["writer"]
        await admin.put_role("writer", write=[""])
        await admin.enable()
    # A local cluster requires a certificate. This one has no permissions, so the token counts.
    CertificateDirectory(certificates_of(cluster.directory)).issue("stranger", Kind.CLIENT)
    tls = Certificates(certificates_of(cluster.directory)).tls("stranger")
    files = {"ca": tls.ca, "cert": tls.cert, "key": tls.key}
    rounds, is_done = dict.fromkeys(SCENARIOS, 0), False

    async def repeat(scenario: Any) -> None:
        while not is_done:
            await scenario(kv, ts, f"{TEXT}{rounds[scenario]}")
            rounds[scenario] += 1

    async def add() -> int:
        """Keep writes in flight at every moment, so that the crash interrupts some."""
        added = 0
        while not is_done:
            await ts("new Counter(kv, 'total').add()")
            added += 1
        return added

    async def complete_rounds(number: int) -> None:
        before = dict(rounds)
        while any(rounds[one] < before[one] + number for one in rounds):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.05)

    async with (
        kvorum.open(cluster.target, tls=tls, token=token, timeout=DEADLINE_SECONDS) as kv,
        connected(example, addresses=addresses, tls=files, token=token) as ts,
    ):
        async with asyncio.TaskGroup() as tasks:
            adders = [tasks.create_task(add()) for _ in range(20)]
            for scenario in SCENARIOS:
                tasks.create_task(repeat(scenario))
            await complete_rounds(1)
            cluster.kill(await cluster.leader())
            await complete_rounds(2)
            is_done = True
        assert await Counter(kv, "total").get() == sum(adder.result() for adder in adders)


async def test_with_partitions(example: Path, node: SecuredNode) -> None:
    async with both(example, node, partitions=4) as (kv, ts):
        for scenario in SCENARIOS:
            await scenario(kv, ts, TEXT)
        for code in (
            *(re.sub(r"'\{(\w+)\}'", r"'\1'", code) for code in (CACHE, SESSIONS, USERS)),
            "readFlag(kv, 'new')",
            "kv.deletePrefix('user:')",
            "batchGet(kv, ['user:1', 'user:2'])",
        ):
            with pytest.raises(Thrown, match="hash tag"):
                await ts(code)


async def test_at_the_quota(example: Path, node: SecuredNode) -> None:
    async with both(example, node, quota=100_000) as (kv, ts):
        sessions = "new SessionStore(kv, {ttlMs: 3600_000})"
        token = await ts(f"{sessions}.create('ann')")
        assert await kv.delete(f"session:{token[:16]}:refreshed")
        job = await ts("new Queue(kv, '{mails}').put(1, {group: 'g'})")
        await kv.put("ballast", Random(1).randbytes(110_000), type="bytes")
        assert (await ts(f"{sessions}.refresh(token)", token=token))["user"] == "ann"
        with pytest.raises(Thrown, match="quota"):
            await ts("setFlag(kv, 'new', {percentage: 100})")
        await ts("setFlag(kv, 'new', {enabled: false})")
        assert await ts("new Queue(kv, '{mails}').cancel(job)", job=job) is True
        await ts(f"{CACHE}.invalidate('a')")
        assert await kv.exists("flag:new")
        assert await kv.exists("cache:{pages}:t:a")


async def test_with_eviction(example: Path, node: SecuredNode) -> None:
    async with both(example, node, quota=2**28, evict=True) as (kv, ts):
        for scenario in WITH_EVICTION:
            await scenario(kv, ts, TEXT)
        assert await kv.delete_range("cache:{pages}:t:") == 2  # like an eviction
        assert await ts(f"{CACHE}.get(text)", text=TEXT) is None
        for code in (SESSIONS, USERS, "readFlag(kv, 'new')"):
            with pytest.raises(Thrown, match="evicts records"):
                await ts(code)


async def test_a_cache_does_not_wait_for_one_lease_after_another(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (kv, ts):
        await kv.put("cache:{pages}:l:a", "token", ttl=900)
        computing = asyncio.create_task(ts(f"{CACHE}.getOrCompute('a', [], () => 1)"))
        async with asyncio.timeout(30):
            while not (await asyncio.wait([computing], timeout=0.05))[0]:
                await kv.put("cache:{pages}:l:a", "token", ttl=900)
        assert await computing == 1
        assert not await kv.exists("cache:{pages}:e:a")


async def test_what_has_ended_is_not_returned(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        cache = Cache(kv, "{pages}", ttl=900)
        await ts(f"{CACHE}.getOrCompute('a', ['t'], () => {CACHE}.invalidate('t').then(() => 1))")
        assert [entry.key for entry in await kv.list("cache:")] == ["cache:{pages}:t:t"]
        await cache.get_or_compute("a", lambda: asyncio.sleep(0, 1), stale_while_revalidate=900)
        assert await ts(f"{CACHE}.get('a')") == 1
        await kv.delete("cache:{pages}:f:a")
        assert await ts(f"{CACHE}.get('a')") is None

        token = await ts(f"{SESSIONS}.create(null)")
        prefix, refresh = f"{{session}}:{token[:16]}:", f"{SESSIONS}.refresh(token)"
        data, end, life, refreshed = [entry.key for entry in await kv.list(prefix)]
        await kv.atomic().delete(refreshed).touch(life, 100).touch(data, 100).commit()
        assert await ts(refresh, token=token)
        assert min([await kv.ttl(key) or 0 for key in (life, data)]) > 100
        assert not await ts(f"{SESSIONS}.destroy(token)", token=token[:16] + "A" * 48)
        assert await kv.delete(end)
        assert await ts(refresh, token=token) is None


async def test_a_computation_does_not_undo_a_set_or_a_delete(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (kv, ts):
        cache = Cache(kv, "{pages}", ttl=900)
        await cache.get_or_compute("a", partial(ts, f"{CACHE}.set('a', 'newer', ['t'])"))
        await cache.get_or_compute("b", partial(ts, f"{CACHE}.delete('b')"))
        assert (await cache.get("a"), await cache.get("b")) == ("newer", None)


async def test_changed_arguments_apply_to_existing_records(
    example: Path, node: SecuredNode
) -> None:
    month = 30 * 86_400
    long = f"new Cache(kv, 'c', {{ttlMs: {month}_000, maxTtlMs: {month}_000}})"
    async with both(example, node) as (kv, ts):
        assert await ts(f"await {long}.set('a', 1, ['t']) && {long}.set('b', 1, ['t', 'u'])")
        assert await ts(f"{long}.getOrCompute('b', ['t', 'added'], () => 2)") == 2
        assert [await Cache(kv, "c", ttl=month).get(key) for key in "ab"] == [1, 2]
        await ts("new Cache(kv, 'c', {ttlMs: 1000, maxTtlMs: 1000}).invalidate('t')")
        assert (await kv.ttl("cache:c:t:t") or 0) > 86_000
        await kv.delete("cache:c:t:t")  # like its expiry
        assert await ts(f"[await {long}.get('a'), await {long}.get('b')]") == [None, None]
        await kv.put("cache:c:e:old", 1, ttl=month, metadata=b'{"tags":{"t":0}}')  # as by 0.5.0
        short = "new Cache(kv, 'c', {ttlMs: 1000})"
        assert await ts(f"[await {long}.get('old'), await {short}.get('old')]") == [1, None]

        for name, amount, outcome in [("a", 0, "4"), ("b", 1, "refused 4"), ("c", 3, "refused 4")]:
            await Counter(kv, name).add(4)
            add = f"new Counter(kv, name, {{ttlMs: 900_000}}).add({amount}n, {{max: 4n}})"
            refused = "(e) => e.reason === 'OUT_OF_BOUNDS' && `refused ${e.metadata.value}`"
            assert await ts(f"{add}.catch({refused})", name=name) == outcome
            assert 0 < (await kv.ttl(f"counter:{name}") or 0) <= 900

        old = SessionStore(kv, ttl=9000, name="{session}")
        token, session = await old.create("ann")
        await kv.delete(f"{{session}}:{session.id}:refreshed")
        refresh = f"{SESSIONS}.refresh('~' + token)"
        assert all(await asyncio.gather(*(ts(refresh, token=token) for _ in range(3))))
        [limited] = await old.of_user("ann")
        assert limited.created_at == session.created_at
        assert 1800 <= (limited.expires_at - session.created_at).total_seconds() < 9000
        brief = "new SessionStore(kv, {ttlMs: 1, lifetimeMs: 1}, '{session}')"
        assert (await ts(f"{brief}.ofUser('ann')"))["sessions"] == []
        assert not await ts(f"{brief}.update(token, () => ({{}}))", token=token)
        assert await ts(f"{brief}.refresh(token)", token=token) is None
        assert await old.get(token) is None


async def test_a_new_lifetime_ends_a_session_while_nobody_writes(
    example: Path, node: SecuredNode
) -> None:
    brief = "new SessionStore(kv, {ttlMs: 300, lifetimeMs: 300}, '{session}')"
    async with both(example, node) as (kv, ts):
        token, session = await SessionStore(kv, ttl=9000, name="{session}").create("ann")
        end = session.created_at + timedelta(seconds=0.3)
        while (now := (await kv.list()).at) and now < end:  # noqa: ASYNC110 - time sets no event
            await asyncio.sleep(0.05)
        assert (await ts(f"{brief}.ofUser('ann')"))["sessions"] == []
        assert await ts(f"{brief}.refresh(token)", token=token) is None


async def test_both_peek_and_reset_the_same_limits(example: Path, node: SecuredNode) -> None:
    """All limiters have the same name, so a call with a wrong algorithm finds another count."""
    rules: list[dict[str, Any]] = [
        {"limit": 5},
        {"limit": 5, "algorithm": "sliding_counter"},
        {"limit": 9, "algorithm": "gcra", "burst": 5},
    ]
    theirs = "new RateLimiter(kv, 'api', {windowMs: 86_400_000, ...rule})"
    async with both(example, node) as (kv, ts):
        for rule in rules:
            ours, call = (
                RateLimiter(kv, "api", window=86_400, **rule),
                partial(ts, rule=rule, id=TEXT),
            )
            before = await ours.check(TEXT, 2)
            seen, after = await call(f"{theirs}.peek(id)"), await ours.peek(TEXT)
            assert seen["remaining"] == after.remaining == 3
            assert before.reset_after >= seen["resetAfterMs"] / 1000 >= after.reset_after
            assert before.more_after >= seen["moreAfterMs"] / 1000 >= after.more_after
            await call(f"{theirs}.reset(id)")
            assert (await ours.check(TEXT)).remaining == 4
            await ours.reset(TEXT)
            assert (await call(f"{theirs}.check(id)"))["remaining"] == 4


async def test_the_sessions_of_a_user(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        ours = SessionStore(kv, ttl=900, lifetime=1800, name="{session}")
        await asyncio.gather(*(ours.create(TEXT, data={"n": n}) for n in range(102)))
        other, _ = await ours.create(f"{TEXT}:2")
        ended, *alive = await ours.of_user(TEXT, limit=100)
        await kv.delete(f"{{session}}:{ended.id}:end")
        call = partial(ts, user=TEXT)
        first = await call(f"{SESSIONS}.ofUser(user, '')")
        assert first["sessions"] == [{"id": s.id, "user": TEXT, "data": s.data} for s in alive]
        last = await call(f"{SESSIONS}.ofUser(user, cursor)", cursor=first["cursor"])
        assert (len(last["sessions"]), last["cursor"]) == (2, "")
        assert not await call(f"{SESSIONS}.destroyOne(user, id)", id=other[:16])
        assert await call(f"{SESSIONS}.destroyOne(user, id)", id=alive[0].id)
        assert await call(f"{SESSIONS}.destroyAll(user)") == 101
        assert {entry.key.split(":")[1] for entry in await kv.list("{session}:")} == {other[:16]}


async def test_an_update_of_a_session_loses_nothing(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        ours = SessionStore(kv, ttl=900, name="{session}")
        for number, change, message in [
            (2**53 + 1, "() => ({seen: true})", '"n" is NaN or beyond'),
            (1, "async () => ({seen: true})", "Promise"),
        ]:
            token, _ = await ours.create("ann", data={"n": number})
            with pytest.raises(Thrown, match=message):
                await ts(f"{SESSIONS}.update(token, {change})", token=token)


async def test_both_write_a_flag_alike(example: Path, node: SecuredNode) -> None:
    rules: dict[str, Any] = {"percentage": 12.5, "users": ["42"], "where": {"country": ["NL"]}}
    async with both(example, node) as (kv, ts), FeatureFlags(kv) as ours:
        for given in ({}, rules):
            await ours.set("new", **given)
            expected = [entry.value for entry in await kv.list("flag:")]
            assert await ts("deleteFlag(kv, 'new')")
            assert await ours.get("new") is None
            await ts("setFlag(kv, 'new', {...given, salt: undefined})", given=given)
            assert [entry.value for entry in await kv.list("flag:")] == expected


async def test_an_absent_field_is_the_same_as_null(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        indexes = {"at": {"unique": True, "complete": True}, "incomplete": {}}
        await kv.put("collection:booking", {"indexes": indexes})
        assert await ts(f"{bookings('one.at')}.put('ann', {{at: 1}})")

        await kv.put("cache:{pages}:e:a", 1, metadata=b'{"tags": null, "at": null}')
        assert await ts(f"{CACHE}.get('a')") == 1

        await ts("setFlag(kv, 'new', {})")
        await ts("kv.putJson('flag:new', {...await kv.getJson('flag:new'), salt: undefined})")
        assert await ts("(await readFlag(kv, 'new')).salt") == "new"

        token = await ts(f"{SESSIONS}.create(null)")
        [life] = await kv.list(f"{{session}}:{token[:16]}:life:")
        await kv.put(life.key, {"idle_ms": 900_000})
        assert await ts(f"(await {SESSIONS}.refresh(token)).user === null", token=token)


async def test_batches_above_one_transaction(example: Path, node: SecuredNode) -> None:
    rows = {f"row:{n:04}": n for n in range(1025)}
    async with both(example, node) as (kv, ts):
        call = partial(ts, rows=rows, keys=list(rows))
        await call("batchPut(kv, new Map(Object.entries(rows)), {ttlMs: 900_000})")
        assert {one.key: one.value async for one in kv.scan("row:") if one.expires_at} == rows
        assert await call("batchGet(kv, [...keys, 'absent'])") == [*rows.values(), None]
        await call("batchDelete(kv, keys)")
        with pytest.raises(Thrown, match="LIMIT_EXCEEDED"):
            await call("batchPut(kv, rows, {atomic: true})")
        assert not (await kv.list("row:")).entries
        await call("batchPut(kv, new Map(Object.entries(rows).slice(1)))")
        assert len({one.revision async for one in kv.scan("row:")}) == 1
        with pytest.raises(Thrown, match=r"mayBeApplied: true.* after 1024 items"):
            await call("batchPut(kv, {...rows, ['k'.repeat(9000)]: 1})")


async def test_mistakes_are_refused(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        await kv.put("text:1", "<p>", type="text")
        await batch_put(kv, {"{user}:1": {}, "flag:wrong": {"enabled": True}})
        for code, message in {
            "kv.deletePrefix('')": "all keys",
            "kv.txn({operations: [{deleteRange: {}}]})": "all keys",
            "kv.txn({operations: [{deleteRange: {range: {}}}]})": "all keys",
            "kv.txn({operations: [{rateLimit: {limits: [{limit: 1n}]}}]})": "needs a cost",
            "kv.txn({operations: [{add: {key: Buffer.from('a')}}]})": "needs an amount",
            "kv.txn({operations: [{touch: {key: Buffer.from('a')}}]})": "needs ttlMs",
            "new Expiring(kv, 'code', {ttlMs: 0})": "positive",
            "new Counter(kv, 'a:b')": "colon",
            "new Counter(kv, 'a').add(2n ** 63n)": "too large",
            "new Counter(kv, 'a').add(-1n, {min: 0n})": "OUT_OF_BOUNDS, mayBeApplied: false",
            "kv.put('a', 1, {ttl: 60})": 'unknown option "ttl"',
            "kv.put('a', 1, 60)": "must be an object",
            "kv.get('a', {cacheTtl: 60})": 'unknown option "cacheTtl"',
            "kv.get('a', 'stream')": 'unknown value "stream"',
            "kv.put('a', {}, {type: 'text'})": "expected text",
            f"{USERS}.get(0)": "as an ID or a name, not Number: use String",
            f"{SESSIONS}.create(7)": "as an ID or a name, not Number: use String",
            f"{SESSIONS}.destroy()": "as a token, not Undefined",
            f"{CACHE}.getOrCompute('a', () => 1)": "an array of tags, not Function",
            f"{USERS}.getBy('place', ['a', 1])": "not unique",
            "batchPut(kv, [{key: 'a', value: 1}])": "must be a pair",
            "batchPut(kv, Promise.resolve({a: 1}))": "await it",
            "batchPut(kv, (async function* () {})())": "not AsyncGenerator",
            "evaluate(await readFlag(kv, 'absent'))": "expected a flag",
            "new Counter(kv, 'a').addNumber(0.5)": "expected an integer",
            "new RateLimiter(kv, 'a', {limit: 2, windowMs: 9, algorithm: 'x'}).peek('')": "gcra",
            "new RateLimiter(kv, 'a', {limit: 2, windowMs: 9, burst: 1}).peek('')": "burst",
            "kv.get(1)": "expected text",
            "kv.delete('a', {revision: 1n})": 'unknown option "revision"',
            "kv.list({prefix: 'a', start: 'b'})": 'unknown option "start"',
            "kv.list({start: Buffer.from('b')})": 'unknown field "start"',
            "kv.list({prefix: Buffer.from('a'), limit: 1})": "expected text",
            "kv.list({limit: 0})": "positive",
            "kv.list({prefix: 'text'})": 'in the key "text:1"',
            "page(kv, 'a', {limit: 1})": 'unknown option "limit"',
            "batchPut(kv, {a: 1}, {ttl: 1})": 'unknown option "ttl"',
            "new Counter(kv, 'a', {ttl: 1})": 'unknown option "ttl"',
            "new SessionStore(kv, {ttlMs: 1, lifetime: 1})": 'unknown option "lifetime"',
            f"{USERS}.find('email', range({{from: 'a'}}))": 'unknown option "from"',
            f"{USERS}.find('email', 'a', {{size: 1}})": 'unknown option "size"',
            f"{USERS}.find('email', 'ann')": "reindex",
            "setFlag(kv, 'new', {percentage: 101})": "from 0 to 100",
            "setFlag(kv, 'new', {percent: 1})": "a flag has exactly",
            f"{bookings('one.at')}.put('1', new class {{a = 1; get at() {{return 1}}}})": "getter",
            "readFlag(kv, 'wrong')": "flag:wrong is not a feature flag",
        }.items():
            with pytest.raises(Thrown, match=message):
                await ts(code)


async def test_both_read_a_handwritten_flag_alike(example: Path, node: SecuredNode) -> None:
    mistakes: dict[str, list[Any]] = {
        "percentage": [-1, 150],
        "salt": ["", "\0"],
        "users": [[""], [1.5]],
        "where": [{"country": "NL"}, {"country": [["NL"]]}],
        "weights": [{"a": 1}, {"a": 0, "b": 0}, {"a": 1, "b": "1"}, {"a": 1, "b": 1, "c": 1}],
    }
    async with both(example, node) as (kv, ts), FeatureFlags(kv) as ours:
        await ours.set("new", percentage=0, variants={"a": 1, "b": 2})
        [valid] = [entry.value for entry in await kv.list("flag:")]
        await kv.put("flag:new", valid | {"users": [42]})
        assert await ts("evaluate(await readFlag(kv, 'new'), '42').enabled")
        for field, values in mistakes.items():
            for value in values:
                await kv.put("flag:new", valid | {field: value})
                with pytest.raises(kvorum.DecodeError):
                    await ours.get("new")
                with pytest.raises(Thrown, match="not a feature flag"):
                    await ts("readFlag(kv, 'new')")
