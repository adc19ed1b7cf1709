"""The socket with which the poller of gRPC wakes the event loops (poller.py).

gRPC lets each event loop watch this one socket, so each event would wake the threads of all stores
of a process. With 50 stores, this takes more CPU time than all their work. Only a few of kvorum's
event loops therefore watch the socket. One further thread does so for all others, and passes each
event to its loop. It runs no code of the program, so a blocked event loop delays no other store.
"""

import _socket
import asyncio
import os
import select
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final
from weakref import WeakSet

from kvorum._base.platform.forks import POLLER
from kvorum._base.platform.greenlets import original
from kvorum._base.platform.os_threads import OSThread, SharedSocket
from kvorum._base.platform.primitives import RLock

WATCHING_LOOPS: Final = 2
"""So many event loops get their events without the detour through the thread."""


class PollerSocket(SharedSocket):
    """The end that the event loops read. gRPC closes both ends when it stops."""

    def __init__(self, *, fileno: int) -> None:
        super().__init__(fileno=fileno)
        self._lock = RLock()
        self._watching: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
        self._copy: _socket.socket | None = None
        """The thread waits on a copy, which stays valid when gRPC closes this socket."""
        self._process_id = os.getpid()

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        try:
            return super().recv(size, flags)
        except OSError:
            return b""

    def close(self) -> None:
        super().close()
        if os.getpid() != self._process_id:  # A shutdown would also end the socket of the parent.
            return
        with self._lock, suppress(OSError):  # The thread may have closed the copy.
            if self._copy is not None:
                self._copy.shutdown(_socket.SHUT_RD)

    def watch_for(self, loop: asyncio.AbstractEventLoop, callback: Callable[..., object]) -> bool:
        # gRPC's function gets the loop that runs it. With None, it passes all events on.
        if not isinstance(callback, partial) or callback.args != (loop,):
            return False
        with self._lock:
            if sum(not other.is_closed() for other in self._watching) < WATCHING_LOOPS:
                self._watching.add(loop)
                return False
            if self._copy is None:
                with suppress(OSError, RuntimeError):  # The process has no descriptor or thread.
                    copy = _socket.socket(fileno=os.dup(self.fileno()))
                    watch = partial(self._watch, copy, partial(callback.func, None))
                    OSThread(watch, f"kvorum ({POLLER})").start()  # A fork waits for this name.
                    self._copy = copy
            return self._copy is not None

    def _watch(self, copy: _socket.socket, handle_events: Callable[[], object]) -> None:
        try:
            events = original("select", "poll")()
            events.register(copy, select.POLLIN)
            while events.poll() and self.fileno() >= 0:
                with suppress(RuntimeError):  # The loop of an event is closed.
                    handle_events()
        finally:
            with self._lock:
                copy.close()
