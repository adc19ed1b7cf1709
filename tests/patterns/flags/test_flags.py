"""Feature flags: the local copy is up to date, and checks need no round trip."""

import asyncio
import math
import pickle
from collections import UserList, UserString, deque
from collections.abc import Callable, Iterator
from enum import Enum, StrEnum
from typing import Any
from uuid import UUID

import pytest

from kvorum import (
    KV,
    Closed,
    Compacted,
    DeadlineExceeded,
    DecodeError,
    InvalidArgument,
    UnknownFlag,
    limits,
)
from kvorum.patterns import SessionStore
from kvorum.patterns.flags import FeatureFlags, local_copy
from kvorum.patterns.flags.local_copy import LocalCopy
from kvorum.patterns.flags.rules import Context, Flag, Reason
from kvorum.patterns.shared.mistakes import warn_once
from kvorum.transaction import Transaction
from kvorum.watching import Watch
from tests.support.client.round_trips import RoundTrips
from tests.support.eventually import eventually

ID = UUID("0d4f8a1c-97a1-4c5b-8a63-0f4a1c2b3d4e")


async def test_an_edit_is_repeated_with_a_concurrent_change(kv: KV) -> None:
    flags = FeatureFlags(kv)

    def add(user: int) -> Callable[[Flag], Flag]:
        return lambda old: old.replace(users=[*old.users, user])

    with pytest.raises(UnknownFlag):
        await flags.edit("beta", add(0))
    edited = await asyncio.gather(*(flags.edit("beta", add(n), create=True) for n in range(4)))
    stored = await flags.get("beta")
    assert stored == Flag("beta", users=frozenset("0123"), salt="beta")
    assert max(flag.revision for flag in edited) == stored.revision
    for wrong in (lambda _: None, lambda old: old.replace(name="b")):
        with pytest.raises(InvalidArgument):
            await flags.edit("beta", wrong)


async def test_a_switch_creates_a_flag_and_keeps_its_other_fields(memory: KV) -> None:
    async with FeatureFlags(memory) as flags:
        await asyncio.gather(flags.turn_on("new"), flags.turn_on("new"), flags.turn_off("off"))
        assert (flags.is_enabled("new"), flags.is_enabled("off")) == (True, False)
        await flags.set("beta", users=["alice"], description="kept")
        await flags.turn_off("beta")
        assert not flags.is_enabled("beta", {"user_id": "alice"})
        await flags.turn_on("beta")
        assert flags.is_enabled("beta", {"user_id": "alice"})
        assert await flags.get("beta") == Flag(
            "beta", users=frozenset(["alice"]), salt="beta", description="kept"
        )
        await flags.turn_on("off")
        assert flags.is_enabled("off")


@pytest.mark.parametrize("rule", [{"percentage": 10}, {"where": {"plan": ["pro"]}}, {}])
async def test_no_switching_widens_a_rollout(memory: KV, rule: Any) -> None:
    flags = FeatureFlags(memory)
    await flags.set("cart", **rule)
    before = await flags.get("cart")
    assert before is not None
    for is_on in True, False, False, True, True:
        if is_on and not rule:
            with pytest.raises(InvalidArgument, match="off for all users"):
                await flags.turn_on("cart")
        else:
            await (flags.turn_on if is_on else flags.turn_off)("cart")
            assert await flags.get("cart") == before.replace(enabled=is_on)


async def test_a_flag_that_was_first_turned_off_is_only_for_its_selected_users(memory: KV) -> None:
    flags = FeatureFlags(memory)
    for name in ("beta", "emptied", "enabled", "switch", "switch"):
        await flags.turn_off(name)
    await flags.add_users("beta", [7])
    await flags.turn_on("beta")
    assert await flags.get("beta") == Flag("beta", users=frozenset("7"), salt="beta")
    await flags.update("emptied", percentage=0)
    await flags.turn_off("emptied")
    with pytest.raises(InvalidArgument, match="off for all users"):
        await flags.turn_on("emptied")
    await flags.edit("enabled", lambda old: old.replace(enabled=True))  # as the commands do
    await flags.turn_on("switch")
    assert flags.evaluate_all() == {
        "beta": False,
        "emptied": False,
        "enabled": False,
        "switch": True,
    }


async def test_a_write_succeeds_although_the_copy_is_behind(
    memory: KV, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with FeatureFlags(memory) as flags:
        monkeypatch.setattr(flags._copy, "_apply", lambda *_: flags._copy.state())
        assert await flags.turn_on("a", timeout=0.2) > flags.revision
    assert "the local copy is behind" in caplog.text


async def test_many_callers_change_the_users_without_conflicts(
    kv: KV, round_trips: RoundTrips
) -> None:
    flags = FeatureFlags(kv)
    await flags.set("beta", users=[*range(40), ID], percentage=5)
    round_trips.reset()
    await asyncio.gather(
        *(flags.remove_users("beta", [n, ID, "absent"]) for n in range(40)),
        flags.add_users("beta", iter([77])),
    )
    assert round_trips.count == 2 * 41
    assert await flags.get("beta") == Flag("beta", 5, frozenset(["77"]), salt="beta")
    wrong: Any
    for change in (flags.add_users, flags.remove_users):
        with pytest.raises(UnknownFlag):
            await change("mistyped", [7])
        for wrong in ("77", 77, [None], [True]):
            with pytest.raises(InvalidArgument):
                await change("beta", wrong)


async def test_an_edit_finds_users_by_any_form_of_their_ids(memory: KV) -> None:
    def change(old: Any) -> Any:
        assert [user in old.users for user in (7, "7", ID, 8)] == [True, True, True, False]
        assert (old.users - {7}).difference([ID], ["ann"]) == set()
        assert type(pickle.loads(pickle.dumps(old)).users) is frozenset
        return old.replace(users=(old.users | {8, 9}) - {7, 9, ID})

    flags = FeatureFlags(memory)
    await flags.set("beta", users=[7, ID, "ann"])
    assert (await flags.edit("beta", change)).users == {"ann", "8"}
    assert type((await flags.edit("beta", lambda old: old)).users) is frozenset


async def test_a_member_that_is_text_itself_is_compared_as_this_text(memory: KV) -> None:
    class Plan(StrEnum):
        def __new__(cls, text: str, code: int) -> Any:
            member: Any = str.__new__(cls, text)
            member._value_ = code
            return member

        PRO = "pro", 2

    async with FeatureFlags(memory) as flags:
        await flags.set("reports", where={"plan": ["pro"]})
        assert flags.is_enabled("reports", {"plan": Plan.PRO})


async def test_an_enum_is_compared_by_its_value(memory: KV) -> None:
    class Plan(Enum):
        FREE, PRO, TEAM = "free", "pro", 3

    async with FeatureFlags(memory) as flags:
        await flags.set("reports", where={"plan": ["pro", Plan.TEAM]})
        plans = [Plan.PRO, Plan.TEAM, 3, {Plan.FREE, Plan.PRO}, Plan.FREE, "TEAM"]
        results = [flags.is_enabled("reports", {"plan": plan}) for plan in plans]
        assert results == [True] * 4 + [False] * 2


async def test_each_ignored_value_logs_one_warning(
    memory: KV, caplog: pytest.LogCaptureFixture
) -> None:
    warn_once.cache_clear()
    async with FeatureFlags(memory) as flags:
        for name in ("a", "b"):
            await flags.set(name, percentage=100, variants={"seconds": 2.5})
        assert (flags.value("a", None, 5.0), flags.value("absent", None, 5)) == (2.5, 5)
        assert [flags.value(name, None, 5) for name in "abab"] == [5] * 4
    assert ["is float and the default is int" in one for one in caplog.messages] == [True, True]


async def test_all_flags_are_evaluated_without_the_store(kv: KV, round_trips: RoundTrips) -> None:
    await kv.put("flag:invalid", 1)
    async with FeatureFlags(kv) as flags:
        await flags.set("beta", users=[7])
        await flags.set("colour", users=[7], variants={"red": "#f00"})
        round_trips.reset()
        assert flags.evaluate_all({"user_id": 7}) == {"beta": True, "colour": "#f00"}
        assert flags.evaluate_all() == {"beta": False, "colour": None}
        assert round_trips.count == 0


@pytest.mark.parametrize("intent", [{"enabled": True}, {"variants": {"a": 1}}])
async def test_a_flag_that_would_be_off_for_all_needs_a_rule(memory: KV, intent: Any) -> None:
    flags = FeatureFlags(memory)
    with pytest.raises(InvalidArgument, match=r"off for all users.*percentage=100"):
        await flags.set("a", **intent)
    assert await flags.get("a") is None
    for rule in {"percentage": 0}, {"users": iter([1])}, {"users": []}, {"where": {"a": [1]}}:
        await flags.set("a", **intent, **rule)
    await flags.set("a", **intent | {"enabled": False})
    await flags.set("a", description="later")


async def test_an_update_enables_only_a_flag_with_a_rule(memory: KV) -> None:
    flags = FeatureFlags(memory)
    revision = await flags.set("a", enabled=False)
    with pytest.raises(InvalidArgument, match="off for all users"):
        await flags.update("a", enabled=True)
    assert await memory.revision() == revision
    await flags.update("a", variants={"b": 1})
    await flags.update("a", enabled=True, percentage=0)
    await flags.update("a", enabled=False, users=[7])
    await flags.update("a", enabled=True)
    assert flags.is_enabled("a", {"user_id": 7})


async def test_an_integer_in_a_rule_matches_its_text(memory: KV) -> None:
    flags = FeatureFlags(memory)
    await flags.set("a", where={"team": [42, "7", 1]})
    teams = [42, "42", 42.0, 7, ["7"], "042", "42.0", True]
    assert [flags.is_enabled("a", {"team": one}) for one in teams] == [True] * 5 + [False] * 3


@pytest.mark.parametrize("name", ["user_id", "userId"])
async def test_where_matches_the_id_of_the_user(memory: KV, name: str) -> None:
    async with FeatureFlags(memory) as flags:
        await flags.set("a", where={name: [7, ID, None], "plan": ["pro"]})
        for user, expected in (7, True), ("7", True), (ID, True), (8, False), (None, False):
            assert flags.is_enabled("a", {"user_id": user, "plan": "pro"}) is expected
            assert flags.is_enabled("a", {"userId": user, "plan": "pro"}) is expected
            assert flags.is_enabled("a", Context(user, {"plan": "pro"})) is expected
            assert not flags.is_enabled("a", {"user_id": user, "plan": "free"})
        # OpenFeature has a targeting key, so `user_id` can be an ordinary attribute there.
        assert flags.is_enabled("a", Context("account-1", {name: 7, "plan": "pro"}))
        assert not flags.is_enabled("a", Context(7, {name: 8, "plan": "pro"}))


@pytest.mark.parametrize(
    ("before", "warns"),
    [({"percentage": 100}, True), ({"percentage": 100, "enabled": False}, False), ({}, False)],
)
async def test_removing_a_user_says_if_the_flag_stays_on(
    memory: KV, caplog: pytest.LogCaptureFixture, before: Any, warns: bool
) -> None:
    warn_once.cache_clear()
    flags = FeatureFlags(memory)
    await flags.set("a", users=[7], **before)
    await flags.remove_users("a", [7])
    assert ("stays on" in caplog.text) is warns


async def test_rules_match_the_elements_of_lists_and_the_text_of_uuids(memory: KV) -> None:
    flags, team, other = FeatureFlags(memory), UUID(int=10), UUID(int=11)
    await flags.set("search", where={"team": [team]})
    assert (await memory.get_value("flag:search"))["where"] == {"team": [str(team)]}
    for given in (team, str(team), [other, team], (team,), {str(team)}):
        assert flags.is_enabled("search", {"team": given})
    for given in (other, [other], team.int):
        assert not flags.is_enabled("search", {"team": given})


async def test_existing_flags_are_loaded_in_several_pages(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin = FeatureFlags(kv)
    for number in range(7):
        await admin.set(f"f{number}", percentage=100 * (number % 2))
    monkeypatch.setattr(limits, "DEFAULT_PAGE_RECORDS", 3)
    async with FeatureFlags(kv) as flags:
        assert [flags.is_enabled(f"f{number}") for number in range(7)] == [False, True] * 3 + [
            False
        ]
        assert flags.revision >= 7
    assert [flag.name for flag in await admin.list()] == [f"f{number}" for number in range(7)]


async def test_a_change_between_loading_and_watching_is_not_lost(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin = FeatureFlags(kv)
    await admin.set("checkout")
    begin = LocalCopy._begin

    async def late(self: LocalCopy, records: Any, since: int) -> Any:
        await admin.set("checkout", percentage=100)
        return await begin(self, records, since)

    monkeypatch.setattr(LocalCopy, "_begin", late)
    async with FeatureFlags(kv) as flags:
        await eventually(lambda: flags.is_enabled("checkout"))


async def test_evaluating_a_flag_needs_no_round_trip(kv: KV, round_trips: RoundTrips) -> None:
    async with FeatureFlags(kv) as flags:
        assert round_trips.requests == ["list"]
        round_trips.reset()
        revision = await flags.set("checkout", percentage=50, variants={"a": 1, "b": 2})
        assert round_trips.requests == ["put"]
        await flags.wait_for(revision)
        round_trips.reset()
        for number in range(100):
            flags.is_enabled("checkout", Context(f"user-{number}"))
            flags.value("checkout", {"user_id": f"user-{number}"}, 0)
            flags.explain("checkout", {"user_id": f"user-{number}"})
        assert (flags.revision, flags.is_stale) == (revision, False)
        assert round_trips.count == 0
        await flags.update("checkout", percentage=60)
        assert round_trips.requests == ["get", "txn"]
        round_trips.reset()
        await flags.get("checkout")
        await flags.list()
        await flags.set("checkout", revision=await flags.set("checkout"))
        await flags.delete("checkout")
        assert round_trips.requests == ["get", "list", "put", "txn", "txn"]


async def test_transactions_are_never_seen_in_part(kv: KV) -> None:
    admin = FeatureFlags(kv)
    await admin.set("one")
    [record] = await kv.list("flag:", type="bytes")
    on = record.value.replace(b'"percentage": 0', b'"percentage": 100')
    await kv.put("flag:other", record.value, type="bytes")
    async with FeatureFlags(kv) as flags:
        seen: set[tuple[bool, bool]] = set()
        for number in range(20):
            value = on if number % 2 else record.value
            both = kv.atomic().put("flag:one", value, type="bytes")
            result = await both.put("flag:other", value, type="bytes").commit()
            while flags.revision < result.revision:
                seen.add((flags.is_enabled("one"), flags.is_enabled("other")))
                await asyncio.sleep(0)
        assert seen <= {(True, True), (False, False)}


# Values and reasons.


async def test_a_default_can_come_from_a_session(kv: KV) -> None:
    _, session = await SessionStore(kv, ttl=60).create(data={"menu": ["old"], "theme": {}})
    flags = FeatureFlags(kv)
    for name, value in ("menu", ["new"]), ("theme", {"dark": True}):
        await flags.set(name, variants={"only": value}, percentage=100)
        assert flags.value(name, None, session.data[name]) == value


async def test_a_value_has_the_type_of_the_default(kv: KV) -> None:
    async with FeatureFlags(kv) as flags:
        await flags.set("limit", percentage=100, variants={"many": 100})
        await flags.set("colour", percentage=100, variants={"red": "#f00"})
        await flags.set("plan", percentage=100, variants={"new": {"price": 5}})
        await flags.set("off", percentage=0, variants={"a": 1})
        await flags.wait_for(await flags.set("plain", percentage=100))
        assert flags.value("limit", None, 10) == 100
        assert flags.value("limit", None, 1.5) == 100
        assert flags.value("colour", None, "#000") == "#f00"
        assert flags.value("plan", None, {}) == {"price": 5}
        assert flags.value("plan", None, None) == {"price": 5}
        assert flags.value("plain", None, False) is True
        for name, default in (
            ("off", 7),
            ("limit", "x"),
            ("limit", True),
            ("plain", 1),
            ("none", 5),
        ):
            assert flags.value(name, None, default) == default
            assert type(flags.value(name, None, default)) is type(default)
        mismatch = flags.explain("limit", None, "x")
        assert isinstance(mismatch.error, DecodeError)
        assert (mismatch.reason, mismatch.variant) == (Reason.ERROR, None)
        assert flags.explain("off", None, 7).error is None


async def test_an_explanation_contains_reason_revision_and_age(kv: KV) -> None:
    async with FeatureFlags(kv) as flags:
        revision = await flags.set("checkout", percentage=50, variants={"a": 1, "b": 2})
        await flags.wait_for(revision)
        explained = flags.explain("checkout", {"user_id": "alice"}, 0)
        assert (explained.flag, explained.enabled, explained.variant) == ("checkout", True, "a")
        assert (explained.value, explained.bucket) == (1, 20_410)
        assert explained.reason is explained.decided_by is Reason.SPLIT
        assert (explained.revision, explained.stale, explained.error) == (revision, False, None)
        assert 0 <= explained.staleness < 15
        unknown = flags.explain("nothing", None, "default")
        assert (unknown.value, unknown.reason) == ("default", Reason.ERROR)
        assert isinstance(unknown.error, UnknownFlag)


async def test_an_id_of_a_user_may_be_a_number(kv: KV) -> None:
    async with FeatureFlags(kv) as flags:
        await flags.set("all", percentage=100)
        await flags.wait_for(await flags.set("some", users=[42, ID]))
        for user, is_listed in ((42, True), ("42", True), (ID, True), (str(ID), True), (0, False)):
            assert flags.is_enabled("all", {"user_id": user}, default=False)
            assert flags.value("all", Context(user), default=False)
            assert flags.is_enabled("some", {"user_id": user}, default=False) is is_listed
            assert flags.explain("all", {"user_id": user}).bucket is not None


@pytest.mark.parametrize(
    ("wrong", "advice"),
    [({"user_id": 5.5}, "not float"), ({"user_id": 1, "userId": 2}, "only one")],
)
@pytest.mark.parametrize("name", ["half", "not created yet"])
async def test_a_default_does_not_hide_an_invalid_context(
    kv: KV, wrong: Any, advice: str, name: str
) -> None:
    async with FeatureFlags(kv) as flags:
        await flags.set("half", percentage=50)
        for check in (
            lambda: flags.is_enabled(name, wrong, default=False),
            lambda: flags.value(name, wrong, False),
            lambda: flags.evaluate_all(wrong),
        ):
            with pytest.raises(InvalidArgument, match=advice):
                check()
        assert flags.explain(name, wrong).reason is Reason.ERROR


async def test_no_new_rule_makes_a_check_with_a_default_raise(
    kv: KV, caplog: pytest.LogCaptureFixture
) -> None:
    warn_once.cache_clear()
    flags, context = FeatureFlags(kv), {"uid": 1}
    for name in "a", "b":
        await flags.turn_on(name)
    assert flags.is_enabled("a", context)
    await flags.update("a", percentage=50)
    for default in True, False:
        assert flags.is_enabled("a", context, default=default) is default
        assert flags.value("a", context, default) is default
    assert flags.evaluate_all(context) == {"b": True}
    [warning] = caplog.messages
    assert "as user_id" in warning
    with pytest.raises(InvalidArgument, match="as user_id"):
        flags.is_enabled("a", context)


class Unloaded(UserList[str]):
    def __iter__(self) -> Iterator[str]:
        raise ConnectionError


@pytest.mark.parametrize(
    ("groups", "matches"),
    [
        ({"a": 1}.keys(), True),
        ({1: "a"}.values(), True),
        (deque("ab"), True),
        (deque([object(), "a"]), True),
        (range(9), True),
        (deque("b"), False),
        ({"a": False}, False),
        (object(), False),
        (b"\7", False),
    ],
    ids=lambda value: type(value).__name__,
)
async def test_a_value_fails_only_the_rule_that_cannot_compare_it(
    memory: KV, caplog: pytest.LogCaptureFixture, groups: object, matches: bool
) -> None:
    warn_once.cache_clear()
    flags, where = FeatureFlags(memory), {"groups": ["a", 7]}
    await flags.set("all", percentage=100, users=["ann"], where=where)
    await flags.set("group", where=where)
    for _ in range(2):
        assert flags.evaluate_all({"uid": 1, "groups": groups}) == {"all": True, "group": matches}
    assert not caplog.messages


@pytest.mark.parametrize(
    "groups",
    [UserString("ab"), iter("a"), Unloaded("a"), deque([object()])],
    ids=lambda value: type(value).__name__,
)
async def test_an_unreadable_attribute_is_an_error_only_if_it_would_decide(
    memory: KV, groups: object
) -> None:
    flags, where = FeatureFlags(memory), {"groups": ["a"]}
    await flags.set("all", percentage=100, where=where)
    await flags.set("listed", users=["ann"], where=where)
    await flags.set("other plan", where=where | {"plan": ["pro"]})
    await flags.set("off", where=where, enabled=False)
    await flags.set("group", where=where | {"plan": ["free"]})
    context = {"user_id": "ann", "groups": groups, "plan": "free"}
    decided = {"all": True, "listed": True, "other plan": False, "off": False}
    assert flags.evaluate_all(context) == decided
    with pytest.raises(InvalidArgument, match=r"'groups'.*pass a list"):
        flags.is_enabled("group", context)
    for default in True, False:
        assert flags.is_enabled("group", context, default=default) is default


async def test_a_context_needs_no_user(memory: KV) -> None:
    async with FeatureFlags(memory) as flags:
        await flags.turn_on("all")
        await flags.set("half", percentage=50, where={"id": [1]})
        assert flags.is_enabled("all", {"userId": "ann"})
        anonymous: list[Any] = [None, {"country": "NL"}, {"id": 2}, {"user": None}]
        for context in *anonymous, {"user_id": None, "uid": 1}, Context("", {"uid": 1}):
            assert not flags.is_enabled("half", context)


async def test_an_invalid_record_is_an_error_and_does_not_affect_other_flags(kv: KV) -> None:
    admin = FeatureFlags(kv)
    await admin.set("good", percentage=100)
    await kv.put("flag:bad", "nonsense")
    async with FeatureFlags(kv) as flags:
        await kv.put("flag:worse", {"percentage": 200})
        await flags.wait_for(await flags.set("better", percentage=100))
        assert flags.is_enabled("good")
        assert flags.is_enabled("better")
        for name in ("bad", "worse"):
            with pytest.raises(DecodeError) as raised:
                flags.is_enabled(name)
            assert raised.value.key == f"flag:{name}"
            assert flags.is_enabled(name, default=True)
        assert [flag.name for flag in await flags.list()] == ["better", "good"]
        with pytest.raises(DecodeError):
            await flags.get("bad")
        await flags.wait_for(await flags.set("bad", percentage=100))
        assert flags.is_enabled("bad")


async def test_sets_of_flags_are_separate(kv: KV) -> None:
    async with FeatureFlags(kv) as flags, FeatureFlags(kv, "kill") as others:
        await others.wait_for(await others.set("checkout", percentage=100))
        assert others.is_enabled("checkout")
        assert not flags.is_enabled("checkout", default=False)


# Concurrent changes.


async def test_an_update_keeps_other_fields(kv: KV) -> None:
    flags = FeatureFlags(kv)
    await flags.set("checkout", percentage=10, users=["alice"], salt="s", description="d")
    revision = await flags.update("checkout", percentage=20, enabled=False)
    read = await flags.get("checkout")
    assert read is not None
    assert read.users == {"alice"}
    assert (read.percentage, read.enabled) == (20, False)
    assert (read.salt, read.description) == ("s", "d")
    assert read.revision == revision
    with pytest.raises(UnknownFlag):
        await flags.update("nothing", percentage=20)
    with pytest.raises(InvalidArgument):
        await flags.update("checkout", percentage=101)
    assert await flags.get("checkout") == read


async def test_an_update_that_starts_again_uses_the_same_arguments(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If another client has changed the flag, the update runs again, also with arguments that can
    be iterated over only once."""
    flags = FeatureFlags(kv)
    await flags.set("checkout", percentage=10)
    get = Transaction.get

    async def overtaken(self: Transaction, *given: Any, **options: Any) -> Any:
        entry = await get(self, *given, **options)
        monkeypatch.setattr(Transaction, "get", get)
        await flags.set("checkout", percentage=20)
        return entry

    monkeypatch.setattr(Transaction, "get", overtaken)
    await flags.update(
        "checkout", users=iter(["alice"]), where={"country": iter(["NL"])}, description="d"
    )
    read = await flags.get("checkout")
    assert read is not None
    assert (read.percentage, list(read.users)) == (20, ["alice"])
    assert (read.where, read.description) == ({"country": ("NL",)}, "d")


@pytest.mark.parametrize(
    ("name", "fields"),
    [
        ("", {}),
        ("a:b", {}),
        ("a\0b", {}),
        ("a", {"percentage": 100.5}),
        ("a", {"percentage": -1}),
        ("a", {"percentage": math.nan}),
        ("a", {"users": "alice"}),
        ("a", {"variants": {"x": math.nan}}),
        ("a", {"revision": -1}),
    ],
)
async def test_invalid_flags_are_not_written(
    kv: KV, round_trips: RoundTrips, name: str, fields: dict[str, Any]
) -> None:
    round_trips.reset()
    with pytest.raises(InvalidArgument):
        await FeatureFlags(kv).set(name, **fields)
    assert round_trips.count == 0
    assert (await kv.list()).entries == ()


# Updates of the copy.


async def test_new_flags_are_stale_and_can_be_opened_once(kv: KV) -> None:
    flags = FeatureFlags(kv)
    assert (flags.revision, flags.staleness, flags.is_stale) == (0, math.inf, True)
    async with flags:
        with pytest.raises(InvalidArgument, match="already opened"):
            await flags.__aenter__()


@pytest.mark.parametrize("options", [{"name": ""}, {"name": "a:b"}, {"stale_after": 5}])
async def test_invalid_arguments_of_a_set_of_flags(kv: KV, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument):
        FeatureFlags(kv, **options)


async def test_waiting_for_a_revision_has_a_timeout(kv: KV) -> None:
    async with FeatureFlags(kv) as flags:
        with pytest.raises(DeadlineExceeded):
            await flags.wait_for(10**9, timeout=0.05)
        waiting = asyncio.create_task(flags.wait_for(10**9, timeout=60))
        await asyncio.sleep(0)
    with pytest.raises(Closed):
        await waiting
    with pytest.raises(Closed):
        await flags.wait_for(10**9)


async def test_closing_flags_immediately_closes_the_watch(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The task that updates the copy is cancelled before it has begun."""
    closed: list[Watch[Any]] = []
    close = Watch.close

    async def closing(self: Watch[Any]) -> None:
        closed.append(self)
        await close(self)

    monkeypatch.setattr(Watch, "close", closing)
    async with FeatureFlags(kv) as flags:
        pass
    assert closed
    with pytest.raises(Closed):
        await flags.wait_for(10**9)


async def test_a_copy_becomes_stale_and_ends_with_its_block(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with FeatureFlags(kv) as flags:
        await flags.wait_for(await flags.set("checkout", percentage=100))
        assert flags.explain("checkout").reason is Reason.STATIC
        later = flags._copy._last_message_at - 15.1
        monkeypatch.setattr(flags._copy, "_last_message_at", later)
        assert flags.is_enabled("checkout")
        explained = flags.explain("checkout")
        assert (explained.reason, explained.decided_by) == (Reason.STALE, Reason.STATIC)
        assert explained.stale
        assert explained.staleness > 15
        assert flags.explain("nothing").reason is Reason.ERROR
    with pytest.raises(Closed, match="without `with`"):
        flags.is_enabled("checkout", default=False)


async def test_flags_are_loaded_again_after_a_compaction(
    kv: KV, round_trips: RoundTrips, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a watch has ended with COMPACTED, deletes may have been missed."""
    monkeypatch.setattr(local_copy, "_PAUSE_SECONDS", 0.01)
    changed = LocalCopy._apply

    def compacted(self: LocalCopy, records: Any, changes: Any) -> Any:
        if self is not flags._copy or changes.revision < revision:
            return changed(self, records, changes)
        monkeypatch.setattr(LocalCopy, "_apply", changed)
        raise Compacted("too old")

    async with FeatureFlags(kv) as flags:
        await flags.set("gone", percentage=100)
        await flags.wait_for(await flags.set("checkout"))
        revision = flags.revision + 1
        monkeypatch.setattr(LocalCopy, "_apply", compacted)
        both = kv.atomic().delete("flag:gone").put("other", 1)
        await both.commit()
        await flags.wait_for(await flags.set("checkout", percentage=100))
        assert flags.is_enabled("checkout")
        assert not flags.is_enabled("gone", default=False)
        assert round_trips.requests.count("list") == 2


@pytest.mark.slow
async def test_the_revision_of_the_copy_advances_without_changes_of_flags(kv: KV) -> None:
    async with FeatureFlags(kv) as flags:
        before = flags.revision
        await flags.wait_for(await kv.put("something else", 1), timeout=30)
        assert flags.revision > before
        assert flags.staleness < 15
