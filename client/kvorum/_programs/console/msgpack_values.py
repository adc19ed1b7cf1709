"""Shows MessagePack as JSON. Unlike a pickle, it cannot run code."""

import json
from typing import Final

import msgpack

from kvorum import limits

_MAX_BYTES: Final = 256 * limits.KIB
_MAX_ITEMS: Final = 10_000
"""The decoder allocates each list with the length that the value claims."""


def as_json(value: bytes) -> bytes | None:
    """None unless the value is a map or a list in MessagePack, with only the types of JSON.

    Too many other binary values would be valid numbers or texts by chance.
    """
    is_container = b"\x81" <= value[:1] <= b"\x9f" or b"\xdc" <= value[:1] <= b"\xdf"
    if not is_container or len(value) > _MAX_BYTES:
        return None
    try:
        decoded = msgpack.unpackb(value, max_array_len=_MAX_ITEMS, max_map_len=_MAX_ITEMS)
        text = json.dumps(decoded, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    except ValueError, TypeError, RecursionError, msgpack.UnpackException:
        return None
    return text.encode()
