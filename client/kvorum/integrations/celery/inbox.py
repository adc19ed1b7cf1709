"""Passes work from the event loop of the store to the thread of a connection."""

import socket
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress


class Inbox:
    """A queue of functions. Its socket wakes Celery's event loop."""

    def __init__(self) -> None:
        self._waiting: deque[Callable[[], bool]] = deque()
        self.socket, self._writer = socket.socketpair()
        self._writer.settimeout(0)
        self.close = weakref.finalize(self, _close, self.socket, self._writer)

    def put(self, work: Callable[[], bool]) -> None:
        """Add a function from any thread. It returns whether it has delivered a message."""
        self._waiting.append(work)
        self._wake()

    def run_one(self, seconds: float | None) -> bool:
        """Wait for a function, and return its result. Raises `TimeoutError`."""
        if not self._waiting:
            self._wait(seconds)
        try:
            return bool(self._waiting) and self._waiting.popleft()()
        finally:
            if self._waiting:
                self._wake()

    def run_all(self) -> None:
        """Run the functions that are there."""
        with suppress(TimeoutError):
            self._wait(0)
        try:
            for _ in range(len(self._waiting)):
                if self._waiting:  # A callback can wait for messages itself.
                    self._waiting.popleft()()
        finally:
            if self._waiting:
                self._wake()

    def _wake(self) -> None:
        with suppress(OSError):  # The socket is full and so readable, or it is closed.
            self._writer.send(b"\0")

    def _wait(self, seconds: float | None) -> None:
        self.socket.settimeout(seconds)
        try:
            self.socket.recv(4096)
        except BlockingIOError:
            raise TimeoutError("timed out") from None


def _close(*sockets: socket.socket) -> None:
    for one in sockets:
        one.close()
