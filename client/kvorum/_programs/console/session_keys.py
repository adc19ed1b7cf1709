"""Recognizes the keys of sessions. The console hides these records, and does not write them.

A web framework lets its user choose the prefix, so most of them are recognized by their IDs.
"""

import re
from typing import Final

from kvorum.patterns.permissions import PARTS

_MIXED_CASE: Final = r"(?=[\w-]*[A-Z])(?=[\w-]*[a-z])"
"""A random ID has small and capital letters, unlike the slug of an article."""
_OF_STORE: Final = "|".join(
    f"^[^:]+:(?=(?:{parts.rest})$)" for kind, _, parts in PARTS if kind == "sessions"
)
"""A `SessionStore` with any name."""
_BEFORE_ID: Final = re.compile(
    "|".join(
        (
            _OF_STORE,
            r":django\.contrib\.sessions\.",
            # Flask-Session, also after `replaced:` and `successor:`
            rf":(?=[\w-]{{43}}$){_MIXED_CASE}",
            rf"session[:_-]?(?=[\w-]{{32,}}$){_MIXED_CASE}",
            # express-session: its own IDs, UUIDs from `genid`, and what has replaced an ID
            rf"^expiring:[^:]+:(?=[\w-]{{32}}$){_MIXED_CASE}",
            r"^expiring:[^:]*session[^:]*:(?=[\w-]{32,}$)",
            r"^expiring:[^:]+:replaced:(?=[0-9a-f]{64}$)",
        )
    ),
    re.ASCII,
)


def session_in(key: str) -> re.Match[str] | None:
    """If the key has the form of a session, return the part that precedes its ID."""
    return _BEFORE_ID.search(key)


def is_session(key: str, *, expires: bool | None) -> bool:
    """`expires` says whether the record has or last had a TTL, and is None if none is known.

    API keys and other ordinary keys have the same IDs as the sessions of web frameworks, so users
    may create such keys. A `SessionStore` has several records for a session, and any value in place
    of a deleted one could make the others valid again.
    """
    if expires is None:
        return re.search(_OF_STORE, key) is not None
    return expires and session_in(key) is not None
