"""Input of people gives the value that they mean, or an error that names the cause."""

import re
from collections.abc import Callable

import pytest

from kvorum import InvalidArgument
from kvorum.patterns import Context, Flag
from kvorum.patterns.flags import text


def test_percentages() -> None:
    meanings = {
        **dict.fromkeys(["25", "25%", " 25 % ", "25\xa0%", "25.0", "\uff12\uff15\uff05"], 25),
        "12,5": 12.5,
        "12.5%": 12.5,
        "0.25%": 0.25,
        ",5%": 0.5,
        "0": 0,
        "0.0": 0,
        "1": 1,
    }
    assert {given: text.parse_percentage(given) for given in meanings} == meanings
    for percentage in (0, 0.00001, 0.25, 1.0, 100 / 3, 100):
        assert text.parse_percentage(text.show_percentage(percentage)) == percentage


def test_values() -> None:
    meanings = {"#f00": "#f00", "5": 5, '"5"': "5", "3.10": "3.10", "NaN": "NaN", "[1,2]": [1, 2]}
    assert {given: text.parse_value(given) for given in meanings} == meanings


def test_users() -> None:
    assert text.parse_users(' ann, 7;Bo Li\r\n\r\n"a,b",') == {"ann", "7", "Bo Li", "a,b"}
    odd = {" a", 'q"', "a,b", "two\nlines", "é", "\u2028", "\udc80", "true"}
    assert text.parse_users(text.show_users(odd)) == odd


@pytest.mark.parametrize(
    ("parse", "inputs", "cause"),
    [
        (text.parse_percentage, ["0.25", "0,25", ".25"], "write 25% or 0.25%"),
        (text.parse_percentage, ["1.0"], "write 100% or 1%"),
        (text.parse_percentage, ["", "-5", "101", "nan", "1e1", "1/4", "1.2.3"], "from 0 to 100"),
        (text.parse_weight, ["30%", "1,000", "-1", ""], "without a unit or a comma"),
        (text.parse_value, ["False"], 'write false, or "False"'),
        (text.parse_value, ["{'a': 1}", "[NaN]", '"a'], "begins like JSON"),
        (text.parse_users, ['"a', '"a" b', 'a, "b'], "a quote or a comma is missing"),
        (lambda given: text.parse_context("", [given]), ["NL", "=NL"], "NAME=VALUE"),
        (lambda given: text.parse_context(given, []), ["a,b"], "not several"),
    ],
)
def test_errors(parse: Callable[[str], object], inputs: list[str], cause: str) -> None:
    for given in inputs:
        with pytest.raises(InvalidArgument, match=re.escape(cause)):
            parse(given)


def test_the_explanation_names_the_percentage_above_which_a_user_gets_the_flag() -> None:
    user, flag = Context("bob", {"zip": 2}), Flag("a", 0.0001, salt="a", where={"zip": ("1",)})
    by_attribute, by_percentage = text.reasons(flag, user)
    assert by_attribute == 'The attribute zip is 2, but must be "1".'
    threshold = text.parse_percentage(by_percentage.split("only above ")[1].rstrip("."))
    assert not flag.replace(percentage=threshold - 0.0001).evaluate(user).enabled
    assert flag.replace(percentage=threshold + 0.0001).evaluate(user).enabled
