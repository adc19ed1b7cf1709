"""Marks a function that returns a coroutine. Python 3.11 has only a private name for this."""

import asyncio
import inspect
import sys
from collections.abc import Callable
from typing import Any


def mark_as_coroutine_function(function: Callable[..., Any]) -> None:
    """Without the mark, a mock of the function could not be awaited."""
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(function)
    else:
        vars(function)["_is_coroutine"] = vars(asyncio.coroutines)["_is_coroutine"]
