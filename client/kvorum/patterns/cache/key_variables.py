"""Warns if a blocking refresh lacks a context variable whose value is a part of its key.

The refresh has a thread of its own, and gets no variables. With all of them, it would use the
connections of the request. Passing only some is not safe either. A request ID can select the
request's database session, and a function that finds its tenant already set may not connect.
"""

import logging
import re
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from typing import Final, TypeVar
from uuid import UUID

from kvorum.patterns.shared.mistakes import warn_once

T = TypeVar("T")

_logger: Final = logging.getLogger("kvorum.patterns")

_WARNING: Final = (
    "a cache key contains the value of the context variable %s, which a refresh in the background "
    "does not have. If the function reads this variable, the refresh stores a wrong value: pass "
    "the value as an argument, or remove stale_while_revalidate"
)


def checking_variables(function: Callable[[], T], key: object) -> Callable[[], T]:
    """Wrap a function, so that it warns if it runs without a variable that is set now."""
    caller, is_valid = copy_context(), callable(function)

    def call() -> T:
        for variable in set(caller).difference(copy_context()):
            with suppress(Exception):  # A logging filter that fails must not stop the refresh.
                if _is_part(caller[variable], str(key)):
                    caller.run(warn_once, _logger, _WARNING, variable.name)
        return function()

    return call if is_valid else function  # The cache refuses a wrong argument.


def _is_part(value: object, key: str) -> bool:
    """Whether the value is an ID that stands in the key, without a letter or a digit next to it."""
    if not issubclass(type(value), str | UUID | int):  # `isinstance` would load a lazy object.
        return False
    text = value if isinstance(value, str) else str(value)
    return bool(text and text in key and re.search(rf"(?<![^\W_]){re.escape(text)}(?![^\W_])", key))
