"""Records that have a field twice: as a flat key with a dot, and as a nested field.

An index reads only the flat key, in all versions and languages (docs/patterns/protocol.md).
"""

from collections.abc import Mapping
from typing import Any

from kvorum.patterns.collection.indexes import field_of


def has_nested(record: Mapping[str, Any], path: str) -> bool:
    head, _, rest = path.partition(".")
    inner = record.get(head)
    return isinstance(inner, Mapping) and (rest in inner or has_nested(inner, rest))


def is_nested(path: str, sample: Any, record: Any) -> bool:
    """Whether an indexed name is a nested field, by a record of the index or else by another."""
    if sample is None:
        return not isinstance(record, Mapping) or path.partition(".")[0] in record
    return not isinstance(sample, Mapping) or path not in sample or has_nested(sample, path)


def is_hidden(record: Any, path: str) -> bool:
    """Whether the record has the flat key, and a nested field with another value."""
    if not (isinstance(record, Mapping) and path in record and has_nested(record, path)):
        return False
    head, _, rest = path.partition(".")
    return bool(field_of(record[head], rest) != record[path])
