"""The names of users and roles, which both the nodes and `kvorum apply` check."""

import re
from typing import Final

from kvorum.errors import InvalidArgument

_NAME: Final = re.compile(r"[A-Za-z0-9._@-]{1,64}")


def check_name(name: str, what: str) -> None:
    """Raise InvalidArgument unless the name is valid. `what` is "user" or "role"."""
    if _NAME.fullmatch(name) is None:
        raise InvalidArgument(
            f"{name[:64]!r} is not a name for a {what}: use 1 to 64 letters, digits, and . _ - @"
        )
