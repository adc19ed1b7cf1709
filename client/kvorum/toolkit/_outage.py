"""Ignore errors of a store that is unavailable, for features that a website can do without.

    outage = Outage("rate limits")

    with outage:
        return kv.get("key")
    return None

The log says when an outage begins and ends.
"""

import logging
import time
from collections.abc import Callable
from types import TracebackType
from typing import Final

from kvorum.errors import (
    Closed,
    DeadlineExceeded,
    OutcomeUnknown,
    QuotaExceeded,
    StorageError,
    Unavailable,
)

STORE_IS_AWAY: Final = (
    Unavailable,
    DeadlineExceeded,
    OutcomeUnknown,
    QuotaExceeded,
    StorageError,
    Closed,
)
"""Errors that mean that the store is unavailable. They do not depend on the request."""

QUOTA_WARNING_SECONDS: Final = 60.0
"""How often the log says that the store refuses writes."""


class Outage:
    """Whether a store is unavailable. All threads may use it.

    `with` ignores the errors in `STORE_IS_AWAY`, and ends the outage if there is no error. A store
    without space refuses writes. This is no outage, because reads and deletes still work.
    """

    log = logging.getLogger("kvorum.patterns")

    def __init__(self, name: str, lasts: Callable[[], bool] = lambda: False) -> None:
        """`lasts` says whether an outage continues although a call was answered."""
        self._lasts = lasts
        self._name = name
        """The name of the backend, for the log."""
        self.has_begun = False
        self._warn_at = float("-inf")
        """When the log may say again that the store refuses writes."""

    def __enter__(self) -> None:
        pass

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        is_full = isinstance(error, QuotaExceeded)
        if isinstance(error, STORE_IS_AWAY) and not is_full:
            if not self.has_begun:
                self.has_begun = True  # Other threads can fail while this one logs.
                self.log.warning(
                    "%s: the store is unavailable, errors are ignored: %s", self._name, error
                )
            return True
        if (error is None or is_full) and self.has_begun and not self._lasts():
            self.has_begun = False
            self.log.warning("%s: the store is available again", self._name)
        if is_full and time.monotonic() >= self._warn_at:
            self._warn_at = time.monotonic() + QUOTA_WARNING_SECONDS
            self.log.warning(
                "%s: the store refuses writes, errors are ignored: %s", self._name, error
            )
        return is_full
