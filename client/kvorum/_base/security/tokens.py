"""Tokens, of which the cluster stores only the hashes.

kvorum creates tokens of the format "kvorum_ID_SECRET". An administrator can also import a random
text as a token. Its ID is then derived from its hash, so a changed token always has a new ID.

A fast hash is sufficient, because a token is long and random, and cannot be guessed. The ID is not
secret. It appears in lists and logs.
"""

import re
import secrets
from hashlib import sha256
from typing import Final

from kvorum.errors import InvalidToken
from kvorumpb.v1.access_pb2 import AccessToken

_TOKEN: Final = re.compile(r"kvorum_([0-9a-f]{12})_([A-Za-z0-9_-]{43})")
_OTHER_TOKEN: Final = re.compile(r"(?!kvorum_)[!#-&(-~]{32,512}")
"""Visible ASCII without quotes, because the Python client removes quotes around a token."""
_ID_BYTES: Final = 6
_SECRET_BYTES: Final = 32
_MIN_TRIGRAMS: Final = 22
"""A token needs this many different sequences of three characters. 32 random ones have about 30."""


def create_token(expire_time_ms: int = 0) -> tuple[str, AccessToken]:
    """Return a new token for its user, and the message that the cluster stores."""
    token_id = secrets.token_hex(_ID_BYTES)
    token = f"kvorum_{token_id}_{secrets.token_urlsafe(_SECRET_BYTES)}"
    return token, AccessToken(id=token_id, hash=token_hash(token), expire_time_ms=expire_time_ms)


def imported_token(token: str) -> AccessToken:
    """Return the message that the cluster stores for a token that was created elsewhere.

    Raises InvalidToken if the token is malformed or obviously not random.
    """
    advice = "create one with `openssl rand -hex 32`"
    if token_id(token) is None:
        if token.startswith("kvorum_"):
            raise InvalidToken(f"the token does not have the form kvorum_ID_SECRET: {advice}")
        raise InvalidToken(
            "a token needs 32 to 512 ASCII characters without spaces, line breaks and quotes:"
            f" {advice}"
        )
    secret = _TOKEN.sub(r"\2", token)
    if len({secret[start : start + 3] for start in range(len(secret) - 2)}) < _MIN_TRIGRAMS:
        raise InvalidToken(f"the token is repetitive, so it could be guessed: {advice}")
    return AccessToken(id=_derived_id(token), hash=token_hash(token))


def token_id(token: str) -> str | None:
    """Return the ID in a token, or else its derived ID; None if it is not a complete token."""
    if match := _TOKEN.fullmatch(token):
        return match[1]
    return _derived_id(token) if _OTHER_TOKEN.fullmatch(token) else None


def without_secrets(text: str) -> str:
    """Return the text with the ID of each token of kvorum's format in place of the token."""
    return _TOKEN.sub(r"\1", text)


def token_hash(token: str) -> bytes:
    """Return the hash by which a node finds a token. The time of that search reveals no token."""
    return sha256(token.encode()).digest()


def _derived_id(token: str) -> str:
    return sha256(token_hash(token)).digest()[:_ID_BYTES].hex()
