"""The addresses of the pages "Keys" and "Record", and the parameters that pages share."""

import re
from contextlib import suppress
from typing import Final

from starlette.datastructures import QueryParams
from starlette.exceptions import HTTPException
from starlette.requests import Request

from kvorum import limits
from kvorum._programs.console import text
from kvorum._programs.console.context import console_of, url
from kvorum._programs.json_lines.fields import read_ttl
from kvorum.codecs import Key, encode_key
from kvorum.errors import InvalidArgument
from kvorum.toolkit import partition_of

SEPARATORS: Final = b":/"
_TRAIL_FOLDERS: Final = 6


def keys_url(prefix: bytes, by: str = "") -> str:
    return url("/keys", prefix=text.address(prefix), by=by)


def record_url(key: bytes) -> str:
    return url("/record", key=text.address(key))


def folder_of(key: bytes, separators: bytes = SEPARATORS) -> bytes:
    """Return the key up to its last separator."""
    return key[: max(map(key.rfind, separators), default=-1) + 1]


def trail(key: bytes, separators: bytes = SEPARATORS, by: str = "") -> list[tuple[str, str]]:
    """Return the names and addresses of the last folders that contain a key."""
    links: list[tuple[str, str]] = []
    folder = folder_of(key, separators)
    while folder and len(links) < _TRAIL_FOLDERS:
        parent = folder_of(folder[:-1], separators) if len(links) < _TRAIL_FOLDERS - 1 else b""
        links.append((text.label(folder, skip=len(parent), characters=40), keys_url(folder, by)))
        folder = parent
    return [("Keys", keys_url(b"", by)), *reversed(links)]


def key_in(fields: QueryParams) -> bytes:
    """Return the parameter `key`. Raises `InvalidArgument` if it is not a key."""
    return encode_key(bytes_in(fields, "key"))


def bytes_in(fields: QueryParams, name: str) -> bytes:
    """Return a key or a part of one. Blanks at its ends count only if they are escaped."""
    return text.parse(fields.get(name, "").strip())


def ttl_in(fields: QueryParams, *, is_required: bool = False) -> float | None:
    """Return the parameter `ttl` in seconds. None if it is "none", or optional and empty."""
    given = fields.get("ttl", "").strip()
    if given.lower() == "none" or not (given or is_required):
        return None
    with suppress(InvalidArgument):
        if (ttl := read_ttl({"ttl": given})) and 1 <= ttl * 1000 <= limits.MAX_TTL_MS:
            return ttl
    raise InvalidArgument(
        f'"{given}" is not a TTL: write a duration of up to 100 years, such as 90s, 5m or 7d, or'
        " none"
    )


def number_in(fields: QueryParams, name: str) -> int:
    """Return a revision, an offset or a count. It is 0 if the parameter is absent."""
    given = fields.get(name) or "0"
    if not re.fullmatch("[0-9]{1,18}", given):
        raise HTTPException(400, f"The parameter {name} must be a number from 0.")
    return int(given)


def revisions_in(fields: QueryParams, name: str) -> list[int]:
    """Return a revision for each partition. They are separated by commas."""
    given = fields.get(name) or "0"
    if not re.fullmatch("[0-9]{1,18}(,[0-9]{1,18})*", given):
        raise HTTPException(400, f"The parameter {name} must be a list of revisions.")
    return [int(number) for number in given.split(",")]


def foreign_partition(request: Request, key: Key, number: int, partitions: int) -> str:
    """Return the name of the partition `number` if the hash of the key selects another, or ""."""
    is_home = partition_of(key, partitions) == number
    return "" if is_home else f"{console_of(request).namespace}/{number}"


def attachment(key: bytes, extension: str) -> dict[str, str]:
    """Return the header that lets the browser save a response instead of showing it."""
    name = "-".join(re.findall("[A-Za-z0-9_]+", text.label(key, characters=80))) or "kvorum"
    return {"Content-Disposition": f'attachment; filename="{name}{extension}"'}


def require_writable(request: Request) -> None:
    """Refuse to show a form that the gate would refuse after the user has filled it in."""
    if console_of(request).read_only:
        raise HTTPException(403, "The console was started with --read-only.")
