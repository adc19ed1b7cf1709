"""Builds the checks of a transaction, and the `Conflict` for a check that does not hold."""

from typing import Any, Final

from kvorum._calls.arguments import check_bool, check_count, check_integer
from kvorum._calls.ranges import describe_range
from kvorum.codecs import Codec, Key, decode_key, encode_key, encode_value
from kvorum.errors import Conflict, InvalidArgument
from kvorum.model import Comparison
from kvorumpb.v1.command_pb2 import Check, KeyRange

ANY_VALUE: Any = ...
"""The default of `value`. It cannot be None, because None is a valid value: null in JSON."""

_COMPARISONS: Final = {
    "==": Check.EQUAL,
    "!=": Check.NOT_EQUAL,
    "<": Check.LESS,
    ">": Check.GREATER,
}


def check_key(key: Key, conditions: dict[str, object], compare: Comparison = "==") -> Check:
    """Return a check of one key. Raises `InvalidArgument` unless it has exactly one condition.

    `conditions` have the names of the fields of `Check`. None means that one is not given.
    """
    check = Check()
    check.key = encode_key(key)
    _set_condition(check, f"the check of {key!r}", conditions, compare)
    return check


def of_write(key: Key, *, revision: int | None, exists: bool | None) -> list[Check]:
    """Return the check for the optional condition of a single write, or no check."""
    if revision is None and exists is None:
        return []
    return [check_key(key, {"revision": revision, "exists": exists})]


def check_range(
    selected: KeyRange,
    *,
    value: Any = ANY_VALUE,
    compare: Comparison = "==",
    empty_as_absent: bool = False,
    fewer_than: int | None = None,
    codec: Codec[Any],
    **conditions: object,
) -> Check:
    """Return a check of all records in a range, otherwise like `check_key`."""
    check = Check(range=selected, empty_as_absent=check_bool("empty_as_absent", empty_as_absent))
    if fewer_than is not None:
        if not check_count("fewer_than", fewer_than):
            raise InvalidArgument("fewer_than must be at least 1")
        check.fewer_than = fewer_than
    conditions["value"] = None if value is ANY_VALUE else encode_value(value, codec, selected.start)
    _set_condition(check, f"the check of {describe_range(selected)}", conditions, compare)
    return check


def conflict(check: Check, position: int) -> Conflict:
    """Return the exception for a check that does not hold."""
    is_range = check.HasField("range")
    key = decode_key(check.range.start if is_range else check.key)
    where = describe_range(check.range) if is_range else repr(key)
    few = check.fewer_than
    why = f"at least {few:,} records meet its condition" if few else _failure(check)
    return Conflict(
        f"the check of {where} did not hold: {why}; nothing was written",
        check=position,
        key=key,
        range=(key, decode_key(check.range.end)) if is_range else None,
    )


def _set_condition(check: Check, what: str, conditions: dict[str, object], compare: object) -> None:
    """Write the only condition that is not None into the check."""
    given = [name for name in conditions if conditions[name] is not None]
    if len(given) != 1:
        raise InvalidArgument(
            f"{what} takes exactly one of revision, exists, version, value, unchanged_since,"
            " created_revision and lease: add another check for another condition"
        )
    name, wanted = given[0], conditions[given[0]]
    if compare != "==":
        if not isinstance(compare, str) or compare not in _COMPARISONS:
            raise InvalidArgument(
                f"{what} needs one of {', '.join(_COMPARISONS)} for compare, not {compare!r}"
            )
        check.comparison = _COMPARISONS[compare]
    if name in ("exists", "unchanged_since") and (compare != "==" or check.empty_as_absent):
        raise InvalidArgument(f"{what} has {name}: leave out compare and empty_as_absent")
    if name == "exists" and not isinstance(wanted, bool):
        raise InvalidArgument(f"{what} needs True or False for exists, not {wanted!r}")
    if name == "lease":
        wanted = check_integer("the ID of a lease", getattr(wanted, "id", wanted))
    elif name not in ("exists", "value"):
        is_signed = compare != "==" or name == "created_revision"
        check_number = check_integer if is_signed else check_count
        check_number("a version" if name == "version" else "a revision", wanted)
    setattr(check, name, wanted)


def _failure(check: Check) -> str:
    is_range = check.HasField("range")
    every = "not every record is" if is_range else "it is not"
    match condition := check.WhichOneof("condition"):
        case str() if check.comparison or condition in ("created_revision", "lease"):
            operand = "the given one" if condition == "value" else getattr(check, condition)
            symbol = next(name for name, kind in _COMPARISONS.items() if kind == check.comparison)
            return f"{condition} {symbol} {operand} is false"
        case "revision" if check.revision == 0 and not is_range:
            return "it is not absent"
        case "revision":
            return f"{every} at revision {check.revision}"
        case "exists" if is_range:
            return "it has no record" if check.exists else "it has a record"
        case "exists":
            return "it does not exist" if check.exists else "it exists"
        case "version":
            return f"{every} at version {check.version}"
        case "value":
            return "not every record has the value" if is_range else "it does not have the value"
        case _:
            return f"it has changed since revision {check.unchanged_since}, or may have"
