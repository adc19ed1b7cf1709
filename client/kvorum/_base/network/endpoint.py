"""The record that a store has for each node: what the address is, and whether it answers.

The leader search, the streams to followers and the watches of all groups report to this record, and
ask it. This module does no I/O. Any thread may read a record and call `note_answer`. Only the event
loop reports failures.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum, auto
from typing import Final

from kvorum._base.platform.clocks import monotonic

FIRST_AVOID_SECONDS: Final = 1.0
AVOID_SECONDS: Final = 10.0
"""How long a node is avoided after a failure: at first, and at most. The time doubles with each
repeated failure."""
SUSPECT_SECONDS: Final = 60.0
"""How long a failure counts without a later answer. Nothing probes a node, so it would otherwise
never get watches again."""


class Health(IntEnum):
    """The states of a node, from the best to the worst."""

    ANSWERING = auto()
    """The node has answered, and no failure counts against it."""
    UNKNOWN = auto()
    """The node has never answered, and no failure counts against it."""
    SUSPECT = auto()
    """The node has not answered since its last failure."""
    AVOIDED = auto()
    """The node has just failed. An answer does not end this state, because it may be a refusal."""


@dataclass(slots=True)
class Endpoint:
    """What is known about one address. The times are those of `monotonic`."""

    is_member: bool = False
    """True if the nodes have ever named the address as that of a member."""
    has_left: bool = False
    """True if the latest list of members lacks this member. The list may come from a node that
    lags, so the address is not forgotten."""
    was_reached: bool = False
    heard_at: float = -math.inf
    """When the node last answered on any stream."""
    on_failure: set[Callable[[], None]] = field(default_factory=set[Callable[[], None]])
    """These functions are called when the node becomes AVOIDED."""
    _failed_at: float = -math.inf
    _avoided_until: float = -math.inf
    _avoid_seconds: float = 0.0

    @property
    def is_entrance(self) -> bool:
        return self.was_reached and not self.is_member

    @property
    def is_proven(self) -> bool:
        """Whether the client has ever connected to the address."""
        return self.heard_at > -math.inf

    @property
    def has_failed(self) -> bool:
        """Whether the last news of the node is a failure."""
        return self._failed_at > self.heard_at

    @property
    def health(self) -> Health:
        now = monotonic()
        if now < self._avoided_until:
            return Health.AVOIDED
        if self.has_failed and now < self._failed_at + SUSPECT_SECONDS:
            return Health.SUSPECT
        return Health.ANSWERING if self.is_proven else Health.UNKNOWN

    def note_answer(self) -> None:
        self.heard_at = monotonic()

    def note_failure(self) -> None:
        """Record that the node is unreachable or silent, or refuses calls as a follower."""
        now = self._failed_at = monotonic()
        if now < self._avoided_until:  # Many streams can report the same failure.
            return
        is_repeated = now < self._avoided_until + AVOID_SECONDS
        seconds = 2 * self._avoid_seconds if is_repeated else FIRST_AVOID_SECONDS
        self._avoid_seconds = min(seconds, AVOID_SECONDS)
        self._avoided_until = now + self._avoid_seconds
        for notify in tuple(self.on_failure):
            notify()
