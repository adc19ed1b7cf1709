"""How clients and nodes name namespaces and groups, and which partition has a key.

namespace.proto lists the forms of a name. Stored data depends on `partition_of`, so its result
must never change.
"""

import re
from functools import cache
from hashlib import sha256
from itertools import count
from typing import Final, Protocol

from kvorum import limits
from kvorum.errors import InvalidArgument, LimitExceeded, NamespaceNotFound

DEFAULT: Final = "default"
DEFAULT_GROUP: Final = 1

METADATA: Final = "kvorum-namespace"
"""The gRPC metadata that selects the group of a stream."""

MAP_REQUESTS: Final = frozenset(("get_namespaces", "change_namespaces"))
"""The requests about the namespace map, which belong to no namespace."""

_NAME: Final = re.compile(rf"[a-z0-9][a-z0-9_-]{{0,{limits.MAX_NAMESPACE_NAME_CHARACTERS - 1}}}")


def check_name(name: object) -> str:
    """Return the name of a namespace. Raises InvalidArgument."""
    if isinstance(name, str) and re.fullmatch(rf"{_NAME.pattern}/[0-9]+", name):
        raise InvalidArgument(f"{name!r:.80} is a partition: name the whole namespace here")
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise InvalidArgument(
            f"{name!r:.80} is not the name of a namespace: use 1 to"
            f" {limits.MAX_NAMESPACE_NAME_CHARACTERS} lowercase letters, digits, '-' and '_', and"
            " begin with a letter or a digit"
        )
    return name


def split_reference(reference: object) -> tuple[str, int | None]:
    """Return the name and the partition of "shop" or "cache/3". Raises InvalidArgument."""
    if not isinstance(reference, str) or "/" not in reference:
        return check_name(reference), None
    name, _, partition = reference.partition("/")
    if not re.fullmatch(r"0|[1-9][0-9]{0,8}", partition):
        raise InvalidArgument(
            f"{reference!r:.80} does not name a partition: write its number, as in 'cache/3'"
        )
    return check_name(name), int(partition)


class _Namespace(Protocol):
    @property
    def name(self) -> str: ...
    @property
    def partitions(self) -> int: ...


def group_name(namespace: _Namespace, partition: int) -> str:
    """The name of a group in all texts: `shop` or `cache/3`."""
    return f"{namespace.name}/{partition}" if namespace.partitions else namespace.name


def not_found(name: str) -> NamespaceNotFound:
    return NamespaceNotFound(
        f"there is no namespace {name[:80]!r}: `kvorum namespace list` shows the names",
        namespace=name[:80],
    )


def check_limit(what: str, actual: int, limit: str) -> int:
    """Return `actual`. Raises LimitExceeded if it is above the constant `limit` of limits.py."""
    maximum: int = getattr(limits, limit)
    if actual > maximum:
        raise LimitExceeded(
            f"this would be {actual:,} {what}; at most {maximum:,} are allowed",
            limit=limit,
            maximum=maximum,
            actual=actual,
        )
    return actual


def stream_metadata(group: int) -> tuple[tuple[str, str], ...]:
    """The metadata of a stream to the group."""
    return () if group == DEFAULT_GROUP else ((METADATA, group_reference(group)),)


def group_reference(group: int) -> str:
    """The text that selects a group by its ID. It is empty for the default group."""
    return "" if group == DEFAULT_GROUP else f"@{group}"


def hash_tag(key: bytes) -> bytes:
    """The part of a key that selects its partition.

    This is the text between the first `{` and the next `}`. If there is none, it is the whole key.
    """
    start = key.find(b"{") + 1
    end = key.find(b"}", start) if start else 0
    return key[start:end] if end > start else key


def partition_of(key: bytes, partitions: int) -> int:
    """The number of the partition that has the key, from 0."""
    # A CRC is linear: it gives some partitions far more of the keys that repeat a number.
    return int.from_bytes(sha256(hash_tag(key)).digest()[:4]) % partitions


@cache
def tag_of_partition(partition: int, partitions: int) -> str:
    """A hash tag, with its braces, that selects the partition. Stored keys contain it."""
    tags = (f"{{{number}}}" for number in count())
    return next(tag for tag in tags if partition_of(tag.encode(), partitions) == partition)
