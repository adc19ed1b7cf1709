"""Refuses a rate limit whose window is computed for each request.

Each length of a window has its own count, so such a limit would allow every request. The store
cannot tell it from several limits with one name. Many windows with one name are no proof either,
because each customer can have another one. Many windows for one identifier at the same time are.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import Final
from weakref import WeakKeyDictionary

from kvorum import limits
from kvorum.errors import InvalidArgument
from kvorum.kv import KV
from kvorum.toolkit._inner import monotonic

_MAX_WINDOWS: Final = limits.MAX_RATE_LIMITS
"""One check can have so many limits."""
_REMEMBERED: Final = 1_000
"""The number of names of a store, and of keys of a name. Those that were used last are kept."""


class Windows:
    """The windows that this process has used with one name."""

    def __init__(self, name: str) -> None:
        self.are_many = False
        """Until this is true, no identifier can have too many, and checks need not call `note`."""
        self._name = name
        self._lengths: set[float] = set()
        self._ends_of: Callable[[str], dict[float, float]] = lru_cache(_REMEMBERED)(lambda _: {})

    def add(self, window: float) -> None:
        if not self.are_many:
            self._lengths.add(window)
            self.are_many = len(self._lengths) > _MAX_WINDOWS

    def note(self, key: str, window: float) -> None:
        """Note a check. Raise `InvalidArgument` if its key has too many windows."""
        ends, now = self._ends_of(key), monotonic()
        for other, end in ends.copy().items():  # Other threads may change it.
            if end <= now:
                ends.pop(other, None)
        if window not in ends and len(ends) >= _MAX_WINDOWS:
            raise InvalidArgument(
                f"the rate limiter {self._name!r} has more than {_MAX_WINDOWS} different windows "
                "for one identifier. Each window counts separately, so a window that is computed "
                "for each request limits nothing: use a constant window, and put the period into "
                "the identifier"
            )
        ends[window] = now + window


_stores: Final = WeakKeyDictionary[KV, Callable[[str], Windows]]()


def windows_of(kv: KV, name: str, window: float) -> Windows:
    """Return the windows of a name, after a limiter with this `window` was created."""
    by_name = _stores.get(kv) or _stores.setdefault(kv, lru_cache(_REMEMBERED)(Windows))
    windows = by_name(name)
    windows.add(window)
    return windows
