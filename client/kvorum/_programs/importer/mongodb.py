"""Reads the keys and times that mongoexport writes as objects, in its Extended JSON."""

from base64 import b64decode
from contextlib import suppress
from typing import Any
from uuid import UUID


def plain(content: Any) -> Any:
    """Return an ID or an integer as text, and a time as ISO 8601 or as a Unix time in seconds.

    All other content is returned unchanged. This includes the old UUIDs with the subtype 03, whose
    byte order depends on the program that has written them.
    """
    if not isinstance(content, dict):
        return content
    with suppress(ValueError, OverflowError):
        match content:
            case {"$oid": str(text)} | {"$numberInt": str(text)} | {"$numberLong": str(text)}:
                return text
            case {"$uuid": str(text)}:
                return str(UUID(text))
            case {"$binary": {"base64": str(text), "subType": "04" | "4"}}:
                return str(UUID(bytes=b64decode(text, validate=True)))
            case {"$date": str(text)}:
                return text
            case {"$date": {"$numberLong": str(milliseconds)} | int(milliseconds)}:
                return int(milliseconds) / 1000
    return content
