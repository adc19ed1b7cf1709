"""Recognizes the keys that a collection gives its records.

The state machine decides about puts with this function, so its results must never change.
"""


def collection_of(key: bytes) -> bytes | None:
    """The NAME of a key NAME:ID. None for other keys, because an ID has no colon."""
    name, _, rest = key.partition(b":")
    return name if rest and b":" not in rest else None


def catalog_key(collection: bytes) -> bytes:
    return b"collection:" + collection
