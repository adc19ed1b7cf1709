"""Warns of calls that are probably mistakes, but can be correct."""

import logging
from functools import lru_cache


@lru_cache(maxsize=1000)
def warn_once(logger: logging.Logger, message: str, *arguments: str) -> None:
    """Log a warning, unless this process has already logged it with the same arguments.

    The message shows the right call. The arguments name a pattern or a function. With the data of
    a request, each request would log a warning.
    """
    logger.warning(message, *arguments)
