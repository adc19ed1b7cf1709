"""Stores which fields of pydantic models were not set, because `exclude_unset` depends on it.

The JSON has all fields: a default can come from a clock, or select the member of a union. It is
followed by one line for each model, in the order of `_models`. A line has one character for each
field, in alphabetical order: a tab if the field was not set, and otherwise a space. It ends with 16
bits of a checksum of their names, as spaces and carriage returns. Other readers of JSON, such as
earlier versions, ignore this white space.
"""

from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import chain, islice, starmap
from operator import attrgetter
from typing import Any
from zlib import crc32

from kvorum._toolkit import field_names


def unset_lines(value: object) -> bytes:
    """Return what follows the JSON of a value. Lines after the last tab are left out."""
    models = chain.from_iterable(_models(value))
    text = "".join(_line(one.__class__, frozenset(one.__pydantic_fields_set__)) for one in models)
    return text[: f"{text}\n".find("\n", max(text.rfind("\t"), 0))].encode()


def decode_with_unset(decode: Callable[[bytes], Any], data: bytes) -> Any:
    """Decode the JSON, and apply the lines after it."""
    value = decode(data)
    if lines := data[len(data.rstrip()) :].split(b"\n")[1:]:
        models = list(islice(chain.from_iterable(_models(value)), len(lines)))
        unset = list(starmap(_unset, zip(map(type, models), lines, strict=True)))
        # A loop in Python would take as long as the validation.
        list(map(set.difference_update, map(attrgetter("__pydantic_fields_set__"), models), unset))
    return value


@lru_cache(maxsize=1024)
def _line(kind: type, given: frozenset[str]) -> str:
    names = sorted(field_names(kind))
    checksum = f"{crc32(str(names).encode()) % 2**16:016b}".replace("0", " ").replace("1", "\r")
    return "\n" + "".join(" " if name in given else "\t" for name in names) + checksum


@lru_cache(maxsize=1024)
def _unset(kind: type, line: bytes) -> frozenset[str]:
    """Raises `ValueError` if the model has other fields by now, which makes the entry a miss."""
    marks = dict(zip(sorted(field_names(kind)), line.decode(), strict=False))
    if _line(kind, frozenset(one for one in marks if marks[one] == " ")).encode()[1:] != line:
        raise ValueError("the model has other fields")
    return frozenset(one for one in marks if marks[one] == "\t")


def _models(value: object) -> Iterator[list[Any]]:
    for kinds, level in levels(value):
        if models := {kind for kind in kinds if hasattr(kind, "model_fields_set")}:
            yield level if models == kinds else [one for one in level if type(one) in models]


def levels(value: object, most: int | None = None) -> Iterator[tuple[set[type], list[Any]]]:
    """Yield the classes and the parts of each level of nesting, at most `most` parts. Sets are not
    entered, because the order of their items can change."""
    level: list[Any] = [value]
    while kinds := set(map(type, level)):
        yield kinds, level
        readers = {kind: read for kind in kinds if (read := _reader(kind, most))}
        parts = [readers[type(one)](one) for one in level if type(one) in readers]
        level = list(islice(chain.from_iterable(parts), most))


def _reader(kind: type, most: int | None) -> Callable[[Any], Any] | None:
    if names := sorted(field_names(kind)):
        return attrgetter(*names, "__doc__")  # With one name, it would return no tuple.
    if issubclass(kind, dict):  # A serializer can change the order of a dict.
        return kind.values if most else lambda one: map(one.__getitem__, sorted(one, key=str))
    return iter if issubclass(kind, list | tuple) else None
