"""Recognizes the keys of patterns that consist of several records, which must change together.

A job whose record was edited still runs with its old value, because its place has a copy. A session
whose records were restored is valid again. The console therefore does not change such keys.
patterns/permissions.py describes them, and session_keys.py adds the sessions of web frameworks.
"""

import re
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import unquote

from kvorum import Entry
from kvorum._programs.console.session_keys import is_session
from kvorum.codecs import Key, decode_key, encode_bound
from kvorum.patterns.permissions import PARTS

_NOUNS: Final = {"chunked": "chunked value"}
_RULES: Final = [
    (kind, parts, re.compile(f"{prefix.format('(?P<name>[^:]+)')}(?:{parts.rest})", re.DOTALL))
    for kind, prefix, parts in PARTS
    if kind != "sessions"
]


@dataclass(frozen=True, slots=True)
class Pattern:
    kind: str
    name: str
    may_be_deleted: bool
    job: str = ""
    """The ID of a job of a queue."""


SESSION: Final = Pattern("session", "", may_be_deleted=True)
"""Deleting one of its records can only end it."""


def pattern_of(key: Key, *, expires: bool | None, gets_ttl: bool = False) -> Pattern | None:
    """Return the pattern to which a record belongs.

    `expires` says whether it has or last had a TTL, and is None if no record is known.
    `gets_ttl` says whether a write would set one.
    """
    text = decode_key(encode_bound(key))
    for kind, parts, rule in _RULES:
        if (found := rule.fullmatch(text)) and (expires or gets_ttl or not parts.expire):
            name, job = unquote(found["name"]), found.groupdict().get("job", "")
            return Pattern(_NOUNS.get(kind, kind), name, parts.may_be_deleted, job)
    return SESSION if is_session(text, expires=expires) else None


def protector_of(entry: Entry[Any]) -> Pattern | None:
    """Return the pattern because of which a record may not be deleted."""
    pattern = pattern_of(entry.key, expires=entry.expires_at is not None)
    return None if pattern is None or pattern.may_be_deleted else pattern
