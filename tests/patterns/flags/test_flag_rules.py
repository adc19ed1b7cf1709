"""The rules of feature flags, without a store: results, stability, and distribution.

The user ids are fixed. A statistical test therefore always passes, or always fails.
"""

import json
import subprocess
import sys
from collections import Counter
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvorum.errors import DecodeError, InvalidArgument
from kvorum.patterns.flags import rules
from kvorum.patterns.flags.rules import BUCKETS, Context, Decision, Flag, Reason, decide

IDS = [f"user-{number}" for number in range(20_000)]


def flag(name: str = "checkout", **fields: Any) -> Flag:
    unset: dict[str, Any] = {
        "percentage": 0,
        "users": (),
        "where": {},
        "variants": {},
        "weights": {},
        "enabled": True,
        "salt": None,
        "description": "",
    }
    return rules.make(name, **{**unset, **fields})


def says(one: Flag, user: str | None = None, **attributes: Any) -> tuple[bool, str]:
    decision = decide(one, Context(user, attributes))
    return decision.enabled, decision.reason.name


def is_on(one: Flag, user: str) -> bool:
    return decide(one, Context(user)).enabled


# The order of the rules.


def test_a_flag_can_be_on_for_all_users_or_for_none() -> None:
    for user in (None, "", "alice"):
        assert says(flag(), user) == (False, "STATIC")
        assert says(flag(percentage=100), user) == (True, "STATIC")
        assert says(flag(percentage=100, users=["alice"], enabled=False), user) == (
            False,
            "DISABLED",
        )


def test_the_list_comes_before_the_percentage() -> None:
    for percentage in (0, 1e-9, 50, 100):
        assert says(flag(percentage=percentage, users=["alice"]), "alice") == (
            True,
            "TARGETING_MATCH",
        )
    assert says(flag(users=["alice"]), "bob") == (False, "DEFAULT")
    assert says(flag(users=["alice"], percentage=100), "bob") == (True, "DEFAULT")


def test_with_0_percent_a_flag_is_off_and_with_100_it_is_on() -> None:
    none, everybody = flag(users=["x"]), flag(percentage=100, users=["x"])
    assert not any(is_on(none, user) for user in IDS[:10_000])
    assert all(is_on(everybody, user) for user in IDS[:10_000])


def test_a_context_needs_one_value_for_each_attribute() -> None:
    one = flag(where={"country": ["NL", "BE"], "beta": [True]})
    assert says(one, country="NL", beta=True) == (True, "TARGETING_MATCH")
    assert says(one, country="BE", beta=True, plan="pro") == (True, "TARGETING_MATCH")
    for context in ({}, {"country": "NL"}, {"beta": True}, {"country": "DE", "beta": True}):
        assert says(one, **context) == (False, "DEFAULT")
    assert says(one, country="NL", beta=1) == (False, "DEFAULT")  # 1 is not True
    assert says(flag(where={"plan": []}), plan="pro") == (False, "DEFAULT")


def test_an_attribute_that_cannot_be_compared_matches_nothing() -> None:
    class Touchy:
        def __eq__(self, other: object) -> bool:
            raise TypeError("not with me")

        __hash__ = None  # type: ignore[assignment]  # as of an array

    one = flag(where={"country": ["NL"]})
    assert not rules.decide(one, Context("a", {"country": Touchy()})).enabled


@pytest.mark.parametrize("user", [None, ""])
def test_a_percentage_does_not_include_unknown_users(user: str | None) -> None:
    for percentage in (1, 50, 99.999):
        decision = decide(flag(percentage=percentage), Context(user))
        assert decision == Decision(False, "off", False, Reason.DEFAULT, None)
    assert says(flag(percentage=100, users=["x"]), user) == (True, "DEFAULT")


# Buckets.


@pytest.mark.slow
def test_buckets_never_change() -> None:
    """Buckets never change, so that an upgrade does not change the flags of a user."""
    expected = {
        ("checkout", "alice"): 20_410,
        ("checkout", "bob"): 605_030,
        ("new-search", "alice"): 57_613,
        ("é", "ü\0"): 474_361,
    }
    for (salt, user), bucket in expected.items():
        assert decide(flag(salt=salt), Context(user)).bucket == bucket
    code = (
        "from kvorum.patterns.flags.rules import Context, Flag, decide;"
        "print(decide(Flag('a', salt='checkout'), Context('alice')).bucket)"
    )
    for seed in ("1", "2"):
        ran = subprocess.run(
            [sys.executable, "-c", code],
            capture_output=True,
            check=True,
            env={"PYTHONHASHSEED": seed},
        )
        assert int(ran.stdout) == 20_410


def chi_square(counts: list[int], expected: float) -> float:
    return sum((count - expected) ** 2 / expected for count in counts)


@pytest.mark.parametrize("name", ["checkout", "a"])
def test_buckets_are_even(name: str) -> None:
    one = flag(name)
    cells = Counter((decide(one, Context(user)).bucket or 0) * 100 // BUCKETS for user in IDS)
    # With 99 degrees of freedom, a value above 148.2 has a probability of 0.001.
    assert chi_square([cells[cell] for cell in range(100)], len(IDS) / 100) < 148.2


@pytest.mark.parametrize("percentage", [0.1, 10, 50, 99])
def test_a_percentage_selects_this_share_of_the_users(percentage: float) -> None:
    one = flag(percentage=percentage)
    share, count = percentage / 100, sum(is_on(one, user) for user in IDS)
    deviation = (len(IDS) * share * (1 - share)) ** 0.5
    assert abs(count - len(IDS) * share) < 3.3 * deviation


def test_flags_select_different_users() -> None:
    """With two flags at 50 %, all four combinations are equally frequent, unless the flags share a
    salt."""
    one, other = flag("one", percentage=50), flag("other", percentage=50)
    cells = Counter((is_on(one, user), is_on(other, user)) for user in IDS)
    assert chi_square(list(cells.values()), len(IDS) / 4) < 16.3  # 3 degrees of freedom, 0.001
    same = flag("third", percentage=50, salt="one")
    assert all(is_on(one, user) is is_on(same, user) for user in IDS[:1000])


PERCENTAGES = st.floats(min_value=0, max_value=100, allow_nan=False) | st.integers(0, 100)


# Prevents that hypothesis fails on a slow machine.
@settings(max_examples=200, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(user=st.text(min_size=1), name=st.text("abc", min_size=1), a=PERCENTAGES, b=PERCENTAGES)
def test_a_higher_percentage_keeps_the_flag_on_for_all_previous_users(
    user: str, name: str, a: float, b: float
) -> None:
    low, high = sorted((a, b))
    if is_on(flag(name, percentage=low), user):
        assert is_on(flag(name, percentage=high), user)


def test_a_rollout_is_monotone_for_all_users() -> None:
    on: set[str] = set()
    for percentage in (0, 0.01, 1, 10, 25, 50, 75, 99, 99.99, 100):
        now = {user for user in IDS[:5000] if is_on(flag(percentage=percentage), user)}
        assert on <= now
        on = now
    assert len(on) == 5000


# Variants.

COLOURS = {"red": "#f00", "green": "#0f0", "blue": "#00f"}


def test_variants_are_distributed_by_weight() -> None:
    weights = {"red": 1, "green": 2, "blue": 7}
    one = flag(percentage=100, variants=COLOURS, weights=weights)
    cells = Counter(decide(one, Context(user)).variant for user in IDS)
    for variant, weight in weights.items():
        share = weight / 10
        assert (
            abs(cells[variant] - len(IDS) * share) < 3.3 * (len(IDS) * share * (1 - share)) ** 0.5
        )


def test_users_keep_their_variant_when_the_percentage_increases() -> None:
    few, many = (flag(percentage=share, variants=COLOURS) for share in (10, 60))
    seen = Counter[str | None]()
    for user in IDS[:10_000]:
        before, after = decide(few, Context(user)), decide(many, Context(user))
        if before.enabled:
            assert (after.variant, after.reason) == (before.variant, Reason.SPLIT)
            seen[before.variant] += 1
    # The first tenth of the users has the same distribution, because the variant uses other bits of
    # the hash.
    assert chi_square(list(seen.values()), seen.total() / 3) < 13.8  # 2 degrees of freedom, 0.001


def test_the_order_of_variants_has_no_effect() -> None:
    one = flag(percentage=100, variants=COLOURS)
    other = flag(percentage=100, variants=dict(reversed(COLOURS.items())))
    for user in IDS[:1000]:
        assert decide(one, Context(user)) == decide(other, Context(user))


def test_variants_for_unknown_users_and_flags_that_are_off() -> None:
    one = flag(percentage=100, variants=COLOURS)
    assert decide(one, Context()) == Decision(True, "blue", "#00f", Reason.DEFAULT, None)
    off = decide(flag(percentage=0, variants=COLOURS), Context("alice"))
    assert off == Decision(False, None, None, Reason.STATIC, 20_410)
    never = flag(percentage=100, variants=COLOURS, weights={"red": 0, "green": 1, "blue": 0})
    assert {decide(never, Context(user)).variant for user in IDS[:1000]} == {"green"}
    assert rules._variant(never, 1.0) == "green"


# Invalid flags, and stored flags.

NAN = float("nan")


@pytest.mark.parametrize(
    "fields",
    [
        {"percentage": -0.1},
        {"percentage": 100.1},
        {"percentage": NAN},
        {"percentage": True},
        {"percentage": "10"},
        {"percentage": None},
        {"users": "alice"},
        {"users": [""]},
        {"users": [5.5]},
        {"users": 5},
        {"where": {"": ["x"]}},
        {"where": {"country": "NL"}},
        {"where": {"country": [["NL"]]}},
        {"where": ["country"]},
        {"variants": {"": 1}},
        {"variants": [1]},
        {"variants": {"a": 1}, "weights": {"b": 1}},
        {"variants": {"a": 1}, "weights": {"a": 0}},
        {"variants": {"a": 1}, "weights": {"a": -1}},
        {"variants": {"a": 1}, "weights": {"a": NAN}},
        {"variants": {"a": 1}, "weights": {"a": float("inf")}},
        {"variants": {"a": 1, "b": 2}, "weights": {"a": 1e308, "b": 1e308}},
        {"variants": {"a": 1}, "weights": {"a": 10**400}},
        {"weights": {"a": 1}},
        {"salt": ""},
        {"salt": "a\0b"},
        {"salt": 5},
        {"enabled": "no"},
        {"description": None},
        {"name": ""},
        {"name": "a:b"},
        {"name": "a\0"},
        {"name": None},
    ],
)
def test_invalid_flags_are_refused(fields: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument):
        flag(**fields)


@pytest.mark.parametrize("value", [NAN, {1, 2}, object(), {1: "one"}, [{"x": {None: 1}}]])
def test_variants_are_json(value: object) -> None:
    with pytest.raises(InvalidArgument):
        flag(variants={"a": value}).encode()


@pytest.mark.parametrize(
    "given",
    [
        "alice",
        5,
        {"user_id": 5.0},
        {"user_id": True},
        Context(5.0),  # type: ignore[arg-type]  # wrong
        Context("a", None),  # type: ignore[arg-type]  # wrong
        Context("a", ["b"]),  # type: ignore[arg-type]  # wrong
    ],
)
def test_invalid_contexts_are_refused(given: Any) -> None:
    with pytest.raises(InvalidArgument):
        rules.read_context(given)


def test_contexts() -> None:
    assert rules.read_context(None) == Context()
    assert rules.read_context({"user_id": "a", "b": 1}) == Context("a", {"b": 1})
    assert rules.read_context({"user_id": 42}) == Context("42")
    assert rules.read_context({"b": 1}) == Context(None, {"b": 1})


def test_a_stored_flag_is_read_unchanged() -> None:
    one = flag(
        percentage=12.5,
        users=["é", "b"],
        where={"n": [1, 2.5, None, True, "x"]},
        variants={"a": {"x": [1]}, "b": None},
        weights={"a": 1, "b": 0.5},
        enabled=False,
        salt="s",
        description="d",
    )
    read = rules.decode("flag:checkout", "checkout", one.encode(), 7)
    assert read == one
    assert read.revision == 7


@pytest.mark.parametrize(
    "data",
    [b"", b"\xff", b"[]", b"5", b"{}", flag().encode()[:-1] + b',"newer":1}',
     flag().encode().replace(b'"percentage":0', b'"percentage":101')],
)  # fmt: skip
def test_records_that_are_not_flags_are_an_error(data: bytes) -> None:
    with pytest.raises(DecodeError) as raised:
        rules.decode("flag:checkout", "checkout", data, 1)
    assert raised.value.key == "flag:checkout"


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"true", "it is not a JSON object"),
        (b'{"enabled": true, "users": []}', "it lacks the fields percentage, where, "),
        (
            json.dumps(dict.fromkeys([*rules._STORED_FIELDS, "until"])).encode(),
            "does not know the fields 'until'",
        ),
    ],
)
def test_the_error_for_a_record_names_its_fault(data: bytes, reason: str) -> None:
    with pytest.raises(DecodeError, match=reason):
        rules.decode("flag:a", "a", data, 1)


def test_an_attribute_is_not_compared_with_each_value_of_a_list() -> None:
    compared = []

    class WithoutHash(str):  # noqa: PLW1641 - like a class of a program
        def __eq__(self, other: object) -> bool:
            compared.append(other)
            return super().__eq__(other)

    class WithHash(WithoutHash):
        __hash__ = str.__hash__

    one = flag(where={"team": IDS})
    assert [says(one, team=WithHash(team))[0] for team in (IDS[-1], "other")] == [True, False]
    assert len(compared) == 1
    assert says(one, team=WithoutHash(IDS[-1]))[0]
