"""Which node should get the next call: the leader, or the follower that a busy leader has named.

The follower renews the advice while the leader is busy. Otherwise, the advice expires, and the next
call goes to the leader, which may repeat it.
"""

import math
import time
from typing import Final

ADVICE_SECONDS: Final = 2.0
FIRST_AVOID_SECONDS: Final = 1.0
AVOID_SECONDS: Final = 10.0
"""How long advice for a follower is ignored after it has failed: at first, and at most. The time
doubles with each failure. It begins short, because an overloaded leader makes followers slow."""


class Advice:
    """Remembers which follower to use and which one to avoid.

    This class does no I/O. Any thread may use it, because each change is a single assignment.
    """

    def __init__(self) -> None:
        self._advised = ("", -math.inf)
        self._avoided = ("", -math.inf)
        """The advised and the avoided follower, each as its address and an expiry time."""
        self._avoid_seconds = 0.0

    def address(self) -> str:
        """Return the address of the follower that should get a call now. Empty: the leader."""
        address, until = self._advised
        return address if address and time.monotonic() < until else ""

    def advise(self, address: str) -> None:
        """Record the follower that a node has named in `Leadership.read_from`, if any.

        Each session of a store can get another address. The first one stays until it expires.
        """
        now = time.monotonic()
        avoided, until = self._avoided
        if address and self.address() in ("", address) and (address != avoided or now >= until):
            self._advised = (address, now + ADVICE_SECONDS)

    def avoid(self, address: str) -> None:
        """Avoid a follower for a while, because it is unreachable, silent or refuses calls."""
        now, (avoided, until) = time.monotonic(), self._avoided
        is_repeated = address == avoided and now < until + AVOID_SECONDS
        seconds = 2 * self._avoid_seconds if is_repeated else FIRST_AVOID_SECONDS
        self._avoid_seconds = min(seconds, AVOID_SECONDS)
        self._avoided = (address, now + self._avoid_seconds)
        if address == self._advised[0]:
            self._advised = ("", -math.inf)
