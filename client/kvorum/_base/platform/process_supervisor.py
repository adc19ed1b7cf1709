"""The process between kvorum and a command. It ends the command with all its descendants.

    kvorum  ---- "until TIME", "signal NUMBER" ---->  supervisor  ---->  command, its children
            <------------- Outcome ---------------

`kvorum lock run` reports until when it holds its lock. The child of a worker has no lock: its TTL
is 0, which leaves no grace period, and its time never ends (guarded_process.py).

The supervisor is a process of its own, so that it also works if kvorum is killed, stopped or stuck.
Rules of this file:

- No process of the command outlives the lock. The supervisor reports only when all are gone.
- The processes get SIGTERM when the command has ended, when kvorum is gone, or when the lock is
  about to expire. They get SIGKILL after a grace period, and in any case before the lock expires.
- The helper process of a directory is spared, because other processes may use it. It ends by itself
  after its last guest.
- The file imports only the standard library, and runs as a script. It therefore starts fast.
"""

import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

FORWARDED: Final = ("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2")
_STOPPING: Final = ("SIGTSTP", "SIGTTIN", "SIGTTOU")
_OF_TERMINALS: Final = ("SIGHUP", "SIGINT", "SIGQUIT")

_GRACE_SHARE: Final = 1 / 6
"""The part of the TTL between SIGTERM and SIGKILL."""
_MARGIN_SHARE: Final = 1 / 12
"""The part of the TTL that is left at SIGKILL, so that the system can end the processes."""
_LOOK_SECONDS: Final = 0.02
_TRACK_SECONDS: Final = 2.0
"""How often the supervisor notes the descendants of the command, if it cannot adopt them."""

_HELPER: Final = b" -P -m kvorum_node.sharing."
"""A part of the command line of a helper process."""

_PROC: Final = Path("/proc")
_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36


class Outcome(NamedTuple):
    """How the command has ended."""

    status: int
    """As a shell reports it: 128 plus the number of a signal, or 126 or 127 if it did not start."""
    is_lost: bool = False
    """The lock was lost, or was about to expire."""
    leftovers: int = 0
    """The processes that were still running after the command, and had to be ended."""
    error: str | None = None
    is_killed: bool = False
    """The status stands for a signal."""


def command_line(channel: socket.socket, ttl_seconds: float, command: Sequence[str]) -> list[str]:
    """Return the command that starts a supervisor. The supervisor has to inherit the socket."""
    return [sys.executable, "-I", "-S", __file__, str(channel.fileno()), str(ttl_seconds), *command]


def signals_named(names: tuple[str, ...]) -> list[signal.Signals]:
    """Leave out ignored signals. They stay ignored for the command, as `nohup` requires."""
    numbers = (signal.Signals[name] for name in names)
    return [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]


def adopt_orphans(*, is_on: bool = True) -> bool:
    """Become the parent of descendants whose parents end. Returns False except on Linux."""
    return _prctl(_PR_SET_CHILD_SUBREAPER, is_on)


def _prctl(option: int, value: int) -> bool:
    import ctypes  # noqa: PLC0415 - each program with a pattern imports this file

    libc = ctypes.CDLL(None)
    return hasattr(libc, "prctl") and libc.prctl(option, ctypes.c_ulong(value)) == 0


class Descendants:
    """The processes that this process starts from now on, directly or not."""

    def __init__(self, *, has_children: bool = False) -> None:
        self.group: int | None = None
        """A process group whose members count too."""
        self.has_helper = False
        """Whether `find` has left out a helper process last time."""
        self._known: set[int] = set()
        """Found last time. Without `adopt_orphans`, their parents may have ended since then."""
        self._older: set[int] = set()
        if has_children:
            self._older, self._known = self.find(), set()

    def find(self) -> set[int]:
        """Return the IDs of the processes that are running."""
        table = [row for row in _processes() if row.pid not in {os.getpid(), *self._older}]
        found = {row.pid for row in table if row.pid in self._known or row.group == self.group}
        parents = {os.getpid(), *found}
        while parents := {row.pid for row in table if row.parent in parents} - found:
            found |= parents
        helpers = {row.pid for row in table if row.pid in found and _is_helper(row)}
        self.has_helper = bool(helpers)
        self._known = found = found - helpers
        return found

    def send(self, *numbers: signal.Signals) -> int:
        """Send the signals to all processes. Returns the number of processes."""
        found = self.find()
        # Parents usually come first, and do not notice that their children end.
        for pid in sorted(found):
            for number in numbers:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, number)
        return len(found)

    def kill(self) -> None:
        """Return when all processes are gone."""
        while self.send(signal.SIGKILL):
            time.sleep(_LOOK_SECONDS)


class _Row(NamedTuple):
    pid: int
    parent: int
    group: int
    command: bytes | None = None
    """None if it is in /proc."""


def _is_helper(row: _Row) -> bool:
    try:
        command = row.command or (_PROC / f"{row.pid}/cmdline").read_bytes()
    except OSError:  # The process has ended.
        return False
    return _HELPER in command.replace(b"\0", b" ")


def _processes() -> Iterator[_Row]:
    """All processes, except those that have ended and only wait for their parents."""
    if (_PROC / "self/stat").exists():
        for directory in _PROC.glob("[0-9]*"):
            with suppress(OSError, ValueError):  # the process has ended
                fields = (directory / "stat").read_bytes().rpartition(b")")[2].split()
                state, parent, group, *rest = fields
                if state != b"Z" or int(rest[14]) > 1:  # Other threads can outlive the first one.
                    yield _Row(int(directory.name), int(parent), int(group))
        return
    columns = ("-o", "pid=", "-o", "ppid=", "-o", "pgid=", "-o", "state=", "-o", "command=")
    with subprocess.Popen(["/bin/ps", "-Aww", *columns], stdout=subprocess.PIPE) as ps:  # noqa: S603 - constants
        for line in ps.communicate()[0].split(b"\n"):
            with suppress(ValueError):  # the end of the output
                pid, parent, group, state, command = line.split(maxsplit=4)
                if int(pid) != ps.pid and not state.startswith(b"Z"):
                    yield _Row(int(pid), int(parent), int(group), command)


class _Supervisor:
    def __init__(self, kvorum: socket.socket, ttl_seconds: float) -> None:
        self._kvorum = kvorum
        self._unread = b""
        self._is_alone = False
        """Whether kvorum has closed its socket."""
        self._grace = ttl_seconds * _GRACE_SHARE
        self._margin = ttl_seconds * _MARGIN_SHARE
        self._deadline = 0.0
        """When all processes get SIGKILL, by `time.monotonic`, unless the lock is renewed."""
        self._requested: list[int] = []
        """The signals that kvorum has received."""
        self._received: set[int] = set()
        """The signals that the supervisor has received itself."""
        self._status: int | None = None
        """Of the command. It is negative for a signal."""
        self._adopts = adopt_orphans()
        self._descendants = Descendants()
        if os.getpgrp() == os.getpid():
            self._descendants.group = os.getpid()
        self._woken, waking = os.pipe()
        os.set_blocking(waking, False)
        signal.set_wakeup_fd(waking)
        handled = [*signals_named(FORWARDED + _STOPPING), signal.SIGCHLD]
        for number in handled:
            signal.signal(number, lambda number, _: self._received.add(number))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, handled)

    def run(self, command: list[str]) -> Outcome:
        self._wait(0)
        if self._is_alone or self._seconds_to_end() <= 0:
            return Outcome(0, is_lost=True)
        try:
            child = subprocess.Popen(command, close_fds=False, preexec_fn=_die_with_parent)  # noqa: S603, PLW1509 - the user's command; no threads
        except OSError as error:
            status = 127 if isinstance(error, FileNotFoundError) else 126
            return Outcome(status, error=f"cannot run {command[0]}: {error.strerror}")
        self._received.clear()
        self._supervise(child.pid)
        has_ended = self._status is not None
        leftovers = self._end_all(child.pid)
        status = self._status or 0
        shown = status if status >= 0 else 128 - status
        return Outcome(shown, not has_ended, leftovers * has_ended, is_killed=status < 0)

    def _seconds_to_end(self) -> float:
        return self._deadline - self._grace - time.monotonic()

    def _supervise(self, child: int) -> None:
        """Forward signals, until the command has ended or has to be ended."""
        tracked = time.monotonic()
        while self._status is None and not self._is_alone and self._seconds_to_end() > 0:
            if not self._adopts and (self._requested or time.monotonic() > tracked):
                self._descendants.find()
                tracked = time.monotonic() + _TRACK_SECONDS
            while self._requested:
                number = signal.Signals(self._requested.pop(0))
                # A terminal sends its signals to the whole group, so the command has this one.
                if number.name not in _OF_TERMINALS or number not in self._received:
                    with suppress(PermissionError):
                        os.kill(child, number)
                self._received.discard(number)
            self._wait(min(self._seconds_to_end(), _TRACK_SECONDS))
            self._reap(child)

    def _end_all(self, child: int) -> int:
        """Return the number of processes that had to be ended."""
        count, end_of_grace = 0, time.monotonic() + self._grace
        if self._grace and self._is_running(child) and time.monotonic() < self._deadline:
            count = self._descendants.send(signal.SIGTERM, signal.SIGCONT)
        while self._is_running(child):
            if time.monotonic() >= min(end_of_grace, self._deadline):
                self._descendants.send(signal.SIGKILL)
            self._wait(_LOOK_SECONDS)
        return count

    def _is_running(self, child: int) -> bool:
        has_children = self._reap(child)
        if self._adopts and not has_children:
            return False
        if self._status is None or self._descendants.find():
            return True
        # `find` can miss a process that has just started.
        return has_children and not self._descendants.has_helper

    def _reap(self, child: int) -> bool:
        """Collect the children that have ended. Returns whether others are left."""
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == child:
                    self._status = os.waitstatus_to_exitcode(ended[1])
        except ChildProcessError:
            return False
        return True

    def _wait(self, seconds: float) -> None:
        """Wait for a signal or for messages of kvorum."""
        sources = [self._woken] if self._is_alone else [self._woken, self._kvorum.fileno()]
        for source in select.select(sources, [], [], max(seconds, 0))[0]:
            data = os.read(source, 65_536)
            if source != self._woken:
                self._is_alone = not data
                *messages, self._unread = (self._unread + data).split(b"\n")
                for word, value in map(bytes.split, messages):
                    if word == b"until":
                        self._deadline = float(value) - self._margin
                    else:
                        self._requested.append(int(value))


def _die_with_parent() -> None:
    """This is the last resort, if kvorum and the supervisor are killed together."""
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _main(descriptor: str, ttl_seconds: str, *command: str) -> None:
    kvorum = socket.socket(fileno=int(descriptor))
    kvorum.set_inheritable(False)
    outcome = _Supervisor(kvorum, float(ttl_seconds)).run(list(command))
    with suppress(OSError):  # kvorum is gone
        kvorum.sendall(json.dumps(outcome).encode())
    os._exit(0)  # kvorum waits for the exit.


if __name__ == "__main__":
    _main(*sys.argv[1:])
