"""Refuses writes that would damage a pattern, or hide a key from the programs that use it."""

from starlette.requests import Request

from kvorum import Entry
from kvorum._programs.console import text
from kvorum._programs.console.context import Form, console_of
from kvorum._programs.console.records.pattern_keys import SESSION, Pattern, pattern_of, protector_of
from kvorum.errors import InvalidArgument
from kvorum.toolkit import partition_of


def require_ordinary(key: bytes, like: Entry[bytes] | None, ttl: float | None = None) -> None:
    """Raise `InvalidArgument` for a write to the key of a pattern.

    `like` is its record, if it has or had one. `ttl` is the TTL that the write would set.
    """
    expires = None if like is None else like.expires_at is not None
    _refuse(pattern_of(key, expires=expires, gets_ttl=bool(ttl)))


def require_deletable(entry: Entry[bytes]) -> None:
    _refuse(protector_of(entry))


def _refuse(pattern: Pattern | None) -> None:
    if pattern is SESSION:
        raise InvalidArgument(
            "this key seems to belong to a session, and a write would damage it or undo a logout."
            " If it is no session, use kvorum put"
        )
    if pattern:
        raise InvalidArgument(
            f"this key is a part of the {pattern.kind} {text.label(pattern.name)}, and a change of"
            " one part would damage it"
        )


async def home_if_foreign(request: Request, key: bytes) -> str:
    """If the page is in one partition and the hash of the key selects another, return its name."""
    console = console_of(request)
    name, _, number = console.namespace.partition("/")
    if not number:
        return ""
    home = partition_of(key, len(await console.kv.namespace(name).partitions()))
    return "" if home == int(number) else f"{name}/{home}"


async def require_home(request: Request, key: bytes, form: Form) -> None:
    """Raise `InvalidArgument` if the key would be foreign, and the form does not ask for this."""
    if "foreign" not in form and (home := await home_if_foreign(request, key)):
        raise InvalidArgument(
            f"this key belongs to the partition {home}. Create it there, or confirm that it is to"
            " be stored in this partition"
        )
