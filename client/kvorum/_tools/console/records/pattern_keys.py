"""Recognizes the keys of patterns that consist of several records, which must change together.

A job whose record was edited still runs with its old value, because its place has a copy. A session
whose records were restored is valid again. The console therefore does not change such keys.
patterns/permissions.py describes them, together with the prefixes of all patterns.
"""

import re
from dataclasses import dataclass
from typing import Any, Final

from kvorum import Entry, keys
from kvorum.codecs import Key, decode_key, encode_bound
from kvorum.patterns.permissions import PARTS

_NOUNS: Final = {"chunked": "chunked value", "sessions": "session store"}
_RULES: Final = [
    (kind, parts, re.compile(f"{prefix.format('(?P<name>[^:]+)')}(?:{parts.rest})", re.DOTALL))
    for kind, prefix, parts in PARTS
]
_LOGIN: Final = re.compile(
    r":django\.contrib\.sessions\."
    r"|session.*:[\w-]{43}$"  # Flask-Session, also with its own SESSION_KEY_PREFIX
    r"|^expiring:[^:]*session[^:]*:[\w-]{32,}$",  # express-session, also with UUIDs from `genid`
    re.ASCII,
)


@dataclass(frozen=True, slots=True)
class Pattern:
    kind: str
    name: str
    may_be_deleted: bool
    job: str = ""
    """The ID of a job of a queue."""


def pattern_of(key: Key, *, expires: bool) -> Pattern | None:
    """Return the pattern to which a record belongs. `expires` says whether it has a TTL."""
    text = decode_key(encode_bound(key))
    for kind, parts, rule in _RULES:
        if (found := rule.fullmatch(text)) and (expires or not parts.expire):
            name, job = keys.unescape(found["name"]), found.groupdict().get("job", "")
            return Pattern(_NOUNS.get(kind, kind), name, parts.may_be_deleted, job)
    return None


def is_login(key: Key) -> bool:
    """Whether it is the session of a web framework, whose earlier value would undo a logout."""
    return _LOGIN.search(decode_key(encode_bound(key))) is not None


def protector_of(entry: Entry[Any]) -> Pattern | None:
    """Return the pattern because of which a record may not be deleted."""
    pattern = pattern_of(entry.key, expires=entry.expires_at is not None)
    return None if pattern is None or pattern.may_be_deleted else pattern
