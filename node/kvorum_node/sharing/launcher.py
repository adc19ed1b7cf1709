"""Starts the helper process of a directory (helper.py)."""

import asyncio
import os
import signal
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from google.rpc.status_pb2 import Status

from kvorum._base.platform import descriptors
from kvorum._base.platform.primitives import posix_spawn, waitpid
from kvorum._base.protocol.status import from_status

LOCK_DESCRIPTOR: Final = 3
_MODULE: Final = "kvorum_node.sharing.helper"
_MAX_STATUS_BYTES: Final = 1 << 16


async def start_helper(
    directory: Path,
    lock: descriptors.FileLock,
    history_seconds: float,
    timeout_seconds: float,
) -> None:
    """Pass the lock to a new helper, and wait until it listens.

    Raises:
        OSError: the helper cannot run, or was killed after the timeout.
        KvorumError: the helper runs, but cannot open the store.
    """
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    with ExitStack() as undo:
        reading, writing = os.pipe()
        undo.callback(descriptors.close_descriptor, reading)
        try:
            pid = _spawn(directory, history_seconds, lock=lock.descriptor, stdout=writing)
        finally:
            descriptors.close_descriptor(writing)
        undo.callback(_collect, pid)
        lock.close()
        loop.add_reader(reading, readable.set)
        undo.callback(loop.remove_reader, reading)
        try:
            async with asyncio.timeout(timeout_seconds):
                await readable.wait()
        except TimeoutError:
            # The helper has the lock. macOS refuses a signal for a group that has only a zombie.
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(pid, signal.SIGKILL)
            raise TimeoutError(f"it has not started within {timeout_seconds:g} s") from None
        except asyncio.CancelledError:
            with suppress(ProcessLookupError):
                # This process has not opened the store, because the helper is its child.
                os.kill(pid, signal.SIGKILL)
            raise
        answer = os.read(reading, _MAX_STATUS_BYTES)
    if not answer:
        raise ChildProcessError("it has ended at once, see stderr")
    if (status := Status.FromString(answer)).code:
        raise from_status(status)


def _collect(pid: int) -> None:
    with suppress(ChildProcessError):  # the program collects its children itself
        waitpid(pid)


def _spawn(directory: Path, history_seconds: float, *, lock: int, stdout: int) -> int:
    python = sys.executable or ""
    if not Path(python).name.startswith("python"):  # a server that embeds Python, such as uWSGI
        python = f"{sys.exec_prefix}/bin/python3"
    return posix_spawn(
        python,
        # With -S, Python runs neither sitecustomize nor .pth files. Monitoring agents use them to
        # start threads, which abort or hang when the helper closes their files and forks.
        [python, "-S", "-P", "-m", _MODULE, directory, str(history_seconds)],
        {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, sys.path))},
        file_actions=[
            (os.POSIX_SPAWN_DUP2, stdout, 1),
            # The lock is copied in two steps. If it already had the number LOCK_DESCRIPTOR, a
            # direct copy would do nothing, and the descriptor would be closed when the helper
            # starts.
            (os.POSIX_SPAWN_DUP2, lock, 0),
            (os.POSIX_SPAWN_DUP2, 0, LOCK_DESCRIPTOR),
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
        ],
        setpgroup=0,  # Ctrl-C and Ctrl-Z must not reach the helper while it starts.
        setsigmask=(),
    )
