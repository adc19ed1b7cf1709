"""The secret that a browser presents.

A token consists of

    ID (12 bytes) | secret (32 bytes) | CRC-32 of both (4 bytes)      64 characters of base64url

The token therefore leads to the session, but the store contains nothing that reveals a token.
"""

import re
import secrets
from base64 import urlsafe_b64decode, urlsafe_b64encode
from hashlib import sha256
from typing import Final, NamedTuple
from zlib import crc32

from kvorum.errors import InvalidToken

RETIRED_SECONDS: Final = 60
"""How long a replaced token is recognized. Requests with this token should have ended by then,
because this is the usual timeout of proxies."""

UNTIL_CLOSED: Final = "~"
"""Precedes the token in a cookie that the browser deletes when it is closed. Later requests
recognize by it that they must not add a Max-Age."""

ID_BYTES: Final = 12
_SECRET_BYTES: Final = 32
ID_LENGTH: Final = 16
_SUM_BYTES: Final = 4
_TOKEN: Final = re.compile(r"[A-Za-z0-9_-]{64}")


class Token(NamedTuple):
    text: str

    @property
    def id(self) -> str:
        return self.text[:ID_LENGTH]

    @property
    def hash(self) -> str:
        return sha256(self.text.encode()).hexdigest()

    @classmethod
    def new(cls, id: bytes) -> Token:
        body = id + secrets.token_bytes(_SECRET_BYTES)
        return cls(urlsafe_b64encode(body + _checksum(body)).decode())

    @classmethod
    def parse(cls, text: object) -> Token:
        """Raise `InvalidToken` if the text is not a token, or if a part of it was changed."""
        if isinstance(text, str) and _TOKEN.fullmatch(token := text.removeprefix(UNTIL_CLOSED)):
            written = urlsafe_b64decode(token)
            if written[-_SUM_BYTES:] == _checksum(written[:-_SUM_BYTES]):
                return cls(token)
        raise InvalidToken("this is not a session token, or a part of it was changed")

    def __repr__(self) -> str:
        return f"<token of {self.id}>"


def _checksum(body: bytes) -> bytes:
    return crc32(body).to_bytes(_SUM_BYTES)
