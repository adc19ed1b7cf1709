"""Runs a command while a lock is held: starts its process_supervisor.py, and informs it.

With a terminal, all processes stay in the process group of kvorum. The command can then read from
the terminal, also in a pipeline, and the shell can stop and continue it. Without a terminal, the
supervisor gets its own group. A signal for the group of kvorum then reaches the command only
once, and cannot kill the supervisor.
"""

import asyncio
import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from kvorum._base.platform import process_supervisor
from kvorum._base.platform.process_supervisor import Outcome
from kvorum._programs.cli_base.options import FAILED
from kvorum.patterns import Held

_MAX_REPORT_SECONDS: Final = 0.25
_REPORTS: Final = 30
"""How often within the TTL the supervisor learns for how long the lock is held."""


async def run(
    command: Sequence[str], variables: Mapping[str, str], held: Held, ttl_seconds: float
) -> Outcome:
    """Return when all processes of the command are gone. This also applies to an exception."""
    ours, theirs = socket.socketpair()
    with ours, theirs, _forwarding_signals(ours), _adopting_orphans() as descendants:
        ours.setblocking(False)
        _report_expiry(ours, held)
        is_apart = not _has_terminal()
        process = _start_supervisor(theirs, ttl_seconds, command, variables, is_apart=is_apart)
        descendants.group = process.pid if is_apart else None
        answer = b""
        try:
            answer = await _answer(ours, held, min(ttl_seconds / _REPORTS, _MAX_REPORT_SECONDS))
        finally:
            ours.close()  # The supervisor ends the command, if it still runs.
            process.wait()
            if not answer:
                descendants.kill()
    if not answer:
        return Outcome(
            FAILED, error="the supervisor of the command has died, so the command was killed"
        )
    return Outcome(*json.loads(answer))


def _start_supervisor(
    channel: socket.socket,
    ttl_seconds: float,
    command: Sequence[str],
    variables: Mapping[str, str],
    *,
    is_apart: bool,
) -> subprocess.Popen[bytes]:
    channel.set_inheritable(True)
    # The supervisor inherits the mask. It accepts these signals when it has handlers for them.
    mask = signal.pthread_sigmask(
        signal.SIG_BLOCK, process_supervisor.signals_named(process_supervisor.FORWARDED)
    )
    try:
        return subprocess.Popen(  # noqa: S603 - the user's command
            process_supervisor.command_line(channel, ttl_seconds, command),
            env={**os.environ, **variables},
            close_fds=False,  # The command gets all files that the shell has opened for it.
            process_group=0 if is_apart else None,
        )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        channel.close()


async def _answer(channel: socket.socket, held: Held, interval: float) -> bytes:
    """Inform the supervisor until it exits. Returns its answer, which is empty if it has died."""
    loop, answer = asyncio.get_running_loop(), b""
    is_readable = asyncio.Event()
    loop.add_reader(channel, is_readable.set)
    try:
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(is_readable.wait(), interval)
            is_readable.clear()
            try:
                if not (data := channel.recv(65_536)):
                    return answer
                answer += data
            except BlockingIOError:
                _report_expiry(channel, held)
            except ConnectionResetError:  # The supervisor has not read the last report.
                return answer
    finally:
        loop.remove_reader(channel)


def _report_expiry(channel: socket.socket, held: Held) -> None:
    # The clock is read first, so that a pause between the two readings shortens the time.
    _send(channel, f"until {time.monotonic() + held.seconds_left}")


def _send(channel: socket.socket, message: str) -> None:
    with suppress(OSError):  # The supervisor is stopped, or has exited.
        channel.send(f"{message}\n".encode())


@contextmanager
def _forwarding_signals(channel: socket.socket) -> Iterator[None]:
    with ExitStack() as undo:
        for number in process_supervisor.signals_named(process_supervisor.FORWARDED):
            before = signal.signal(number, lambda number, _: _send(channel, f"signal {number}"))
            undo.callback(signal.signal, number, before)
        yield


@contextmanager
def _adopting_orphans() -> Iterator[process_supervisor.Descendants]:
    """If the supervisor dies, this process has to find the processes of the command."""
    process_supervisor.adopt_orphans()
    try:
        yield process_supervisor.Descendants(has_children=True)
    finally:
        process_supervisor.adopt_orphans(is_on=False)


def _has_terminal() -> bool:
    try:
        os.close(os.open(os.ctermid(), os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True
