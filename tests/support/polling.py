"""Waits for a condition that is expensive to check, such as the result of a command."""

import time
from collections.abc import Callable
from typing import Any, Final

WAIT_SECONDS: Final = 120
"""Long enough for a busy machine. Only a failing test waits until then."""


def wait_for(condition: Callable[[], Any], seconds: float = WAIT_SECONDS) -> Any:
    """Poll until the result of the condition is true, and return this result."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"the condition is still false after {seconds} s"
        time.sleep(0.2)
    return result
