"""Signal handlers that a forked process does not inherit.

A fork has to end at SIGTERM, because `multiprocessing.Pool` waits for this. A handler in Python
cannot ensure it: the handler does not run if the signal arrives just before the fork waits for a
lock, and Python forgets a signal that arrives before a new fork has run its hooks.
"""

import signal
from collections.abc import Callable
from types import FrameType
from typing import Final

from kvorum._base.platform import system
from kvorum._base.platform.primitives import thread_id

type Handler = Callable[[int, FrameType | None], object]

_handlers: Final[list[tuple[int, Handler]]] = []
_blocked_for_fork: Final[set[int]] = set()
"""The threads that have blocked SIGTERM because they are forking."""


def set_signal_handler(number: int, handler: Handler) -> Handler | int | None:
    """Like `signal.signal`, but in forked processes, the signal has its default action again."""
    system.register_at_fork(
        before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child
    )
    if (number, handler) not in _handlers:
        _handlers.append((number, handler))
    return signal.signal(number, handler)


def _before_fork() -> None:
    if signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]):
        _blocked_for_fork.add(thread_id())


def _after_fork() -> None:
    if thread_id() in _blocked_for_fork:
        _blocked_for_fork.remove(thread_id())
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


def _in_child() -> None:
    try:
        for number, handler in _handlers:
            if signal.getsignal(number) == handler:
                signal.signal(number, signal.SIG_DFL)
    finally:
        _after_fork()
