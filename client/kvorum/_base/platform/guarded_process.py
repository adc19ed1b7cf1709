"""Starts a program below process_supervisor.py, which ends it with all its descendants."""

import json
import os
import signal
import socket
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress

from kvorum._base.platform import process_supervisor


class GuardedProcess:
    """A program in its own session, whose descendants end with it. It needs Linux or macOS.

    All these processes are killed when the calling process ends. The caller has to call `close`.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        stdin: int | None = None,
        pass_fds: Sequence[int] = (),
        env: Mapping[str, str] | None = None,
    ) -> None:
        """The arguments are those of `subprocess.Popen`."""
        self._channel, theirs = socket.socketpair()
        with theirs:
            self._channel.sendall(b"until inf\n")
            try:
                self._supervisor = subprocess.Popen(  # noqa: S603 - the caller's command
                    process_supervisor.command_line(theirs, 0, command),
                    stdin=stdin,
                    pass_fds=[theirs.fileno(), *pass_fds],
                    env=env,
                    start_new_session=True,
                )
            except BaseException:
                self._channel.close()
                raise
        self._channel.setblocking(False)

    def fileno(self) -> int:
        """Return a file descriptor that becomes readable when all processes have ended."""
        return self._channel.fileno()

    def terminate(self) -> None:
        """Send SIGTERM to the program, but not to its descendants."""
        with suppress(OSError):  # It has ended.
            self._channel.send(f"signal {signal.SIGTERM:d}\n".encode())

    def kill(self) -> None:
        """Begin to kill all processes."""
        with suppress(OSError):  # They have ended.
            self._channel.shutdown(socket.SHUT_WR)

    def close(self) -> int:
        """Return the exit status, or the negative number of the signal that has ended the program.

        If `fileno` is not readable yet, this kills the supervisor, and only the program's process
        group.
        """
        answer = b""
        with self._channel, suppress(OSError):
            answer = self._channel.recv(65_536)
        if not answer:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._supervisor.pid, signal.SIGKILL)
        status = self._supervisor.wait()
        if not answer:
            return status
        outcome = process_supervisor.Outcome(*json.loads(answer))
        return 128 - outcome.status if outcome.is_killed else outcome.status
