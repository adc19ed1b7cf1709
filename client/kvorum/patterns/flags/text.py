"""Converts feature flags from and to readable text, for the command line and the console.

Rules of this module:

- Input that has two possible meanings raises `InvalidArgument`, which shows how to write each one.
- A `parse_` function reads the result of its `show_` function without a loss.
"""

import json
import re
import unicodedata
from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from difflib import get_close_matches
from typing import Any, Final

from kvorum.errors import InvalidArgument
from kvorum.patterns.flags.rules import BUCKETS, USER_ID_NAMES, Context, Flag

_PERCENTAGE: Final = re.compile(r"(?P<number>[0-9]+(?:[.,][0-9]+)?|[.,][0-9]+)\s*(?P<sign>%)?")
_WEIGHT: Final = re.compile(r"[0-9]{1,20}(\.[0-9]+)?")
_QUOTED: Final = r'"(?:[^"\\]|\\.)*"'
_USER: Final = re.compile(rf'\s*+(?:({_QUOTED})\s*|([^,;\r\n"][^,;\r\n]*))?(?:[,;\r\n]|\Z)')
_PYTHON_WORDS: Final = {"True": "true", "False": "false", "None": "null"}


def parse_percentage(text: str) -> float:
    """Read `25`, `25%`, `12.5` or `12,5`. `0.25` needs a percent sign, because it may mean 25%."""
    found = _PERCENTAGE.fullmatch(unicodedata.normalize("NFKC", text).strip())
    if found is None or (number := Decimal(found["number"].replace(",", "."))) > 100:
        raise InvalidArgument(
            f"the percentage must be a number from 0 to 100, such as 25 or 12.5%, not {text!r}"
        )
    if not found["sign"] and not found["number"].isdigit() and 0 < number <= 1:
        raise InvalidArgument(
            f"the percentage {text.strip()} has two possible meanings: write"
            f" {_plain(number * 100)}% or {_plain(number)}%"
        )
    return _number(number)


def show_percentage(percentage: float) -> str:
    return f"{show_number(percentage)}%"


def parse_weight(text: str) -> float:
    if not _WEIGHT.fullmatch(text.strip()):
        raise InvalidArgument(
            f"a weight must be a number without a unit or a comma, such as 3 or 0.5, not {text!r}"
        )
    return _number(Decimal(text))


def show_number(number: float) -> str:
    """Write a number without an exponent, and without rounding."""
    return _plain(Decimal(str(abs(number))))


def parse_users(text: str) -> frozenset[str]:
    """Read user ids between commas, semicolons or line breaks. Quotes protect these characters."""
    users, position = set(), 0
    while position < len(text):
        found = _USER.match(text, position)
        if found is None:
            rest = text[position:].strip().splitlines()[0]
            raise InvalidArgument(f"a quote or a comma is missing in the users: {rest!r}")
        quoted, plain = found.groups("")
        users.add(parse_value(quoted) if quoted else plain.strip())
        position = found.end()
    return frozenset(users - {""})


def show_users(users: Iterable[str], separator: str = ", ") -> str:
    return separator.join(
        user if re.fullmatch(r"[\w@+:./|=-]+", user) else show_value(user) for user in sorted(users)
    )


def parse_value(text: str) -> Any:
    """Read the value of a variant or an attribute: JSON, or else text.

    A number that would lose its spelling, such as 3.10, stays text. `kvorum put` has the same rule.
    """
    text = text.strip()
    if text in _PYTHON_WORDS:
        raise InvalidArgument(
            f'{text} has two possible meanings: write {_PYTHON_WORDS[text]}, or "{text}" for text'
        )
    is_json = text.startswith(("{", "[", '"'))
    try:
        value = json.loads(text)
        written = json.dumps(value, allow_nan=False)
    except (ValueError, RecursionError) as error:
        if is_json:
            raise InvalidArgument(f"{text!r} begins like JSON, but is invalid: {error}") from None
        return text
    return value if is_json or written == text else text


def show_value(value: object) -> str:
    shown = json.dumps(value, ensure_ascii=False)
    return shown if shown.isprintable() else json.dumps(value)


def parse_pairs[T](pairs: Iterable[str], what: str, parse: Callable[[str], T]) -> dict[str, T]:
    """Split each `NAME=VALUE`. `what` names a pair in errors, for example "the variant"."""
    found: dict[str, T] = {}
    for pair in pairs:
        name, sign, value = (part.strip() for part in pair.partition("="))
        if not name or not sign:
            raise InvalidArgument(f"{what} {pair!r} must have the form NAME=VALUE")
        if name in found:
            raise InvalidArgument(f"{what} {name!r} is given twice")
        found[name] = parse(value)
    return found


def parse_context(user: str, attributes: Iterable[str]) -> Context:
    """Read a user id, which is empty for an unknown user, and attributes such as `country=NL`."""
    pairs = parse_pairs(attributes, "the attribute", str)
    users = parse_users(user).union(*(parse_users(pairs.pop(name, "")) for name in USER_ID_NAMES))
    if len(users) > 1:
        raise InvalidArgument(f"give one user, not several: {show_users(users)}")
    return Context(min(users, default=None), {name: parse_value(pairs[name]) for name in pairs})


def suggest(name: str, known: Iterable[str]) -> str:
    """Return ` (did you mean 'NAME'?)` if a known name is similar, and otherwise nothing."""
    by_folded = {one.casefold(): one for one in known}
    similar = get_close_matches(name.casefold(), by_folded, n=1)
    return f" (did you mean {by_folded[similar[0]]!r}?)" if similar else ""


def audience(flag: Flag) -> str:
    """Describe who gets the flag while it is enabled, for example "25% of users, 2 listed"."""
    if flag.percentage == 100:
        return "everyone"
    parts = [f"{show_percentage(flag.percentage)} of users"] if flag.percentage else []
    if flag.users:
        parts.append(f"{len(flag.users):,} listed user{'s' if len(flag.users) > 1 else ''}")
    if flag.where:
        parts.append(f"users by {' and '.join(flag.where)}")
    return ", ".join(parts) or "nobody"


def show_where(where: Mapping[str, Iterable[object]]) -> str:
    return " and ".join(f"{name} is {_one_of(values)}" for name, values in where.items())


def shares(flag: Flag) -> dict[str, str]:
    """Return the rounded share of each variant among the users who get the flag."""
    weights = flag.weights or dict.fromkeys(flag.variants, 1)
    total = sum(weights.values())
    return {name: f"{100 * weights[name] / total:.3g}%" for name in sorted(weights)}


def reasons(flag: Flag, context: Context) -> list[str]:
    """Explain the value of a flag: one sentence for each rule, up to the rule that decides."""
    if not flag.enabled:
        return ["The flag is switched off for all users."]
    sentences = []
    for rule in (_by_list, _by_attributes, _by_percentage):
        applies, sentence = rule(flag, context)
        sentences += [sentence] if sentence else []
        if applies:
            break
    decision = flag.evaluate(context)
    if decision.enabled and len(flag.variants) > 1:
        sentences.append(
            "An unknown user gets the first variant by name that has a weight."
            if decision.bucket is None
            else f"The user is among the {shares(flag)[str(decision.variant)]} who get the variant"
            f" {decision.variant}."
        )
    return sentences


def _by_list(flag: Flag, context: Context) -> tuple[bool, str]:
    if not flag.users or not context.user_id:
        return False, ""
    if str(context.user_id) in flag.users:
        return True, "The user is in the list of users."
    return False, "The user is not in the list of users."


def _by_attributes(flag: Flag, context: Context) -> tuple[bool, str]:
    for name, values in flag.where.items():
        attributes = dict.fromkeys(USER_ID_NAMES, context.user_id) if context.user_id else {}
        if name not in (attributes := {**attributes, **context.attributes}):
            return False, f"The attribute {name} is not given, but must be {_one_of(values)}."
        if not Flag(flag.name, where={name: values}, salt=flag.salt).evaluate(context).enabled:
            given = show_value(attributes[name])
            return False, f"The attribute {name} is {given}, but must be {_one_of(values)}."
    return (True, f"The attributes match: {show_where(flag.where)}.") if flag.where else (False, "")


def _by_percentage(flag: Flag, context: Context) -> tuple[bool, str]:
    decision, percentage = flag.evaluate(context), show_percentage(flag.percentage)
    if flag.percentage in (0, 100):
        return decision.enabled, f"The percentage is {percentage}."
    if decision.bucket is None:
        return False, f"The percentage is {percentage}, which needs a user id."
    threshold = f"{_plain(Decimal(decision.bucket) * 100 / BUCKETS)}%"
    return decision.enabled, (
        f"The percentage is {percentage}, and this user gets the flag"
        f" {'' if decision.enabled else 'only '}above {threshold}."
    )


def _one_of(values: Iterable[object]) -> str:
    return " or ".join(map(show_value, values)) or "in an empty list"


def _plain(number: Decimal) -> str:
    return f"{number.normalize():f}"


def _number(number: Decimal) -> float:
    return int(number) if number == int(number) else float(number)
