"""The environment variables that turn a part of the client on or off. A node ignores them."""

import os
from typing import Final

from kvorum.errors import InvalidArgument

HELPER_VARIABLE: Final = "KVORUM_HELPER"
BLOCKING_SESSIONS_VARIABLE: Final = "KVORUM_BLOCKING_SESSIONS"


def read_switch(variable: str, *, default: bool) -> bool:
    """Return whether the switch is on. Raises InvalidArgument for values other than 1 and 0."""
    setting = os.environ.get(variable, "")
    if setting not in ("", "0", "1"):
        raise InvalidArgument(f"{variable} must be 1 or 0, not {setting!r}")
    return setting == "1" if setting else default
