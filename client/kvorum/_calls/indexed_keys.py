"""Refuses a write that would leave a record of a collection without its index entries.

The store computes no entries, and a put replaces them. Searches would then miss the record, and its
unique values would be free. The store refuses a put that would drop entries, but only the client
can notice a new record at no cost: `NAME:ID`, for each collection with indexes that the program has
declared. A put with `index_entries` is never refused.
"""

from typing import Final

from kvorum._base.protocol.record_keys import collection_of
from kvorum.codecs import decode_key
from kvorum.errors import InvalidArgument


class IndexedKeys:
    """The collections of one namespace. All stores that one `open` leads to share them."""

    def __init__(self, reference: str, others: IndexedKeys | None = None) -> None:
        self.namespaces: dict[str, dict[bytes, bool]] = others.namespaces if others else {}
        self._names: Final = self.namespaces.setdefault(reference.partition("/")[0], {})
        """For each name, whether an index can depend on a value that is an integer."""

    def declare(self, name: str, *, has_function: bool) -> None:
        self._names[name.encode()] = has_function or self._names.get(name.encode(), False)

    def check_put(self, key: bytes) -> None:
        if self._names and self._has_function(key) is not None:
            raise _refusal("put", key, "put, put_many or put_to of the Collection")

    def check_add(self, key: bytes) -> None:
        if self._names and self._has_function(key):
            raise _refusal("add", key, "update of the Collection")

    def _has_function(self, key: bytes) -> bool | None:
        """None if the key is no record."""
        return self._names.get(collection_of(key) or b"")


NO_COLLECTIONS: Final = IndexedKeys("")


def _refusal(call: str, key: bytes, advice: str) -> InvalidArgument:
    return InvalidArgument(
        f"{decode_key(key)!r} is a record of a collection, and a plain {call} would not maintain"
        f" its indexes: use {advice}"
    )
