"""Checks the types of arguments, so that a wrong one raises `InvalidArgument` with its name.

The checks also apply to annotated parameters, because callers may not use a type checker.
"""

from collections.abc import AsyncIterable, Iterable
from uuid import UUID

from kvorum.atomic import Atomic, SyncAtomic
from kvorum.errors import InvalidArgument
from kvorum.toolkit import prepared
from kvorum.transaction import SyncTransaction, Transaction

Id = str | int | UUID
"""Names a record, a user or a limit. An integer or a UUID means the same as its text."""


def check_type[T](name: str, given: T, kind: type | tuple[type, ...], expected: str) -> T:
    """Return the argument if it is of this kind. The error does not show the value."""
    if not isinstance(given, kind):
        raise InvalidArgument(f"{name} must be {expected}, not {given.__class__.__name__}")
    return given


def check_text(name: str, given: str) -> str:
    return check_type(name, given, str, "str")


def check_positive(name: str, given: object) -> int:
    if isinstance(given, bool) or not isinstance(given, int) or given < 1:
        raise InvalidArgument(f"{name} must be an int of at least 1, not {given!r}")
    return given


def check_choice[T](name: str, given: T, *choices: str) -> T:
    if given not in choices:
        raise InvalidArgument(f"{name} must be {' or '.join(map(repr, choices))}, not {given!r}")
    return given


def check_id(name: str, given: Id) -> str:
    """Return the text of an id. A bool is refused, although it is an int."""
    if isinstance(given, str):
        return given
    if isinstance(given, int) and not isinstance(given, bool):
        return str(int(given))  # The text of an enum would be its name.
    return str(check_type(name, given, UUID, "str, int or UUID"))


async def check_ids(name: str, given: Iterable[Id] | AsyncIterable[Id]) -> list[str]:
    """Return the text of each id. A blocking caller reads a lazy iterable in its own thread."""
    source: object = given
    if isinstance(source, str | bytes) or not isinstance(source, Iterable | AsyncIterable):
        raise InvalidArgument(f"{name} must be a list of ids, not {given.__class__.__name__}")
    return [text async for text in prepared(given, lambda one: check_id("an id", one), len)]


def check_function[T](name: str, given: T) -> T:
    if not callable(given):
        raise InvalidArgument(f"{name} must be a function, not {given.__class__.__name__}")
    return given


def check_atomic[T](given: T) -> T:
    return check_type("the transaction", given, (Atomic, SyncAtomic), "the result of kv.atomic()")


def check_writes[T](given: T) -> T:
    """Accept everything that collects the writes of a transaction."""
    kinds = (Atomic, SyncAtomic, Transaction, SyncTransaction)
    return check_type("the transaction", given, kinds, "from kv.atomic() or kv.transaction()")
