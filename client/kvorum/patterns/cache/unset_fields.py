"""Stores which fields of pydantic models were not set, because `exclude_unset` depends on it.

The JSON has all fields: a default can come from a clock, or select the member of a union. It is
followed by a line with a checksum of the names of the fields, and then by one line for each model,
in the order of `_models`. Such a line has one character for each field, in alphabetical order: a
tab if the field was not set, and otherwise a space. Other readers of JSON, such as earlier
versions, ignore this white space. So does a reader whose models have other fields.
"""

from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import chain, compress, islice
from operator import attrgetter
from typing import Any
from zlib import crc32

from kvorum._toolkit import field_names


def unset_lines(value: object) -> bytes:
    """Return what follows the JSON of a value. Lines after the last tab are left out."""
    models = list(chain.from_iterable(_models(value)))
    lines = [_line(one.__class__, frozenset(one.__pydantic_fields_set__)) for one in models]
    while lines and b"\t" not in lines[-1]:
        lines.pop()
    return b"\n".join([b"", _checksum(models[: len(lines)]), *lines]) if lines else b""


def decode_with_unset(decode: Callable[[bytes], Any], data: bytes) -> Any:
    """Decode the JSON, and apply the lines after it, unless the models have changed since."""
    value = decode(data)
    if lines := data[len(data.rstrip()) :].split(b"\n")[1:]:
        models = list(islice(chain.from_iterable(_models(value)), len(lines) - 1))
        if lines.pop(0) == _checksum(models):
            given = map(attrgetter("__pydantic_fields_set__"), models)
            # A loop in Python would take as long as the validation.
            list(map(set.difference_update, given, map(_unset, map(type, models), lines)))
    return value


def _checksum(models: list[Any]) -> bytes:
    """`Page` and `Page[Book]` must count as one, because the first is read as the second."""
    names = sorted({str(sorted(field_names(kind))) for kind in set(map(type, models))})
    bits = f"{crc32(str((len(models), names)).encode()):032b}"
    return bits.replace("0", " ").replace("1", "\t").encode()


@lru_cache(maxsize=1024)
def _line(kind: type, given: frozenset[str]) -> bytes:
    return b"".join(b" " if name in given else b"\t" for name in sorted(field_names(kind)))


@lru_cache(maxsize=1024)
def _unset(kind: type, line: bytes) -> frozenset[str]:
    return frozenset(compress(sorted(field_names(kind)), (mark == "\t" for mark in line.decode())))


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
