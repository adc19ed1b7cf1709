"""Recognizes the keys of sessions. The console hides these records, and does not write them.

A web framework lets its user choose the prefix, so most of them are recognized by their IDs.
"""

import re
from typing import Final

from kvorum.patterns.permissions import PARTS

_MIXED_CASE: Final = r"(?=[\w-]*[A-Z])(?=[\w-]*[a-z])"
"""A random ID has small and capital letters, unlike the slug of an article."""
_BEFORE_ID: Final = re.compile(
    "|".join(
        (
            # a `SessionStore` with any name
            *(f"^[^:]+:(?=(?:{parts.rest})$)" for kind, _, parts in PARTS if kind == "sessions"),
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
