"""Ignore errors of a store that is unavailable, for backends that a website can do without."""

import logging
from contextlib import AbstractContextManager, suppress
from typing import Final

from kvorum.toolkit import _outage as _shared

_NOTHING: Final = suppress()  # noqa: B022 - unlike nullcontext, it has the type of Outage


class Outage(_shared.Outage):
    """An outage in the log of the integrations."""

    log = logging.getLogger("kvorum.integrations.outage")


def ignoring(outage: Outage | None) -> AbstractContextManager[None, bool]:
    """The `with` block of the outage. Without one, the block ignores nothing."""
    return outage or _NOTHING
