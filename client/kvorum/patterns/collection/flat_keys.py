"""Records that have a field twice: as a flat key with a dot, and as a nested field.

An index reads only the flat key, in all versions and languages (docs/patterns/protocol.md).
"""

from collections.abc import Container, Iterator, Mapping
from typing import Any

from kvorum.patterns.collection.indexes import field_of


def has_nested(record: Mapping[str, Any], path: str) -> bool:
    head, _, rest = path.partition(".")
    inner = record.get(head)
    return isinstance(inner, Mapping) and (rest in inner or has_nested(inner, rest))


def hiding_keys(record: Any) -> Iterator[str]:
    """The flat keys whose nested field has another value."""
    for name in record if isinstance(record, Mapping) else ():
        if isinstance(name, str) and is_hidden(record, name):
            yield name


def is_hidden(record: Mapping[str, Any], path: str) -> bool:
    return "." in path and path in record and _nested(record, path) not in (..., record[path])


def without_outdated_keys(old: Any, new: Mapping[str, Any], unique: Container[str]) -> Any:
    """Remove each flat key that would hide a change of its nested field from a unique index."""
    outdated = {
        name
        for name in hiding_keys(new)
        if name in unique and isinstance(old, Mapping)
        if old.get(name, ...) == new[name] and _nested(old, name) != _nested(new, name)
    }
    return {name: one for name, one in new.items() if name not in outdated} if outdated else new


def _nested(record: Mapping[str, Any], path: str) -> Any:
    head, _, rest = path.partition(".")
    return field_of(record[head], rest) if has_nested(record, path) else ...
