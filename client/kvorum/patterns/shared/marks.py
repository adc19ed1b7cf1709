"""A decorator that `make sync` reads when it generates the patterns for threads."""

from typing import TypeVar

T = TypeVar("T")


def starts_in_calling_thread(definition: T) -> T:
    """Let a method, or all methods of a class, begin in the thread of a blocking caller.

    This saves two thread switches, but several threads can then run the method at the same time.
    It must follow the rules for `start_here` of `SyncKV.run`. Asynchronous callers are unaffected.
    """
    return definition
