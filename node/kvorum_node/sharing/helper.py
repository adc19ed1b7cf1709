"""The helper: a process that does nothing but own a directory. launcher.py starts it.

    python -m kvorum_node.sharing.helper DIRECTORY HISTORY_SECONDS

Its file descriptor 3 is the locked directory. When it has opened the store or failed to, it writes
a Status to stdout. A process of the previous release can start it, so this must stay compatible.

It ends after its last guest, at SIGTERM, and when another version of kvorum has been installed. If
guests remain, they start the next helper.
"""

import asyncio
import gc
import logging
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from importlib import import_module
from pathlib import Path
from typing import Final

from google.rpc.status_pb2 import Status

from kvorum._base.platform import descriptors, system
from kvorum._base.protocol.status import to_status
from kvorum._base.version import installed_version
from kvorum.errors import KvorumError, StorageError
from kvorum_node.sharing.launcher import LOCK_DESCRIPTOR
from kvorum_node.sharing.owner import Owner
from kvorum_node.storage.directory_lock import displaced
from kvorum_node.storage.sharing_folder import (
    Helper,
    SharingFolder,
    guests_history_seconds,
    helper_log,
)

_NAME: Final = "kvorum-helper"
_LOOK_SECONDS: Final = 0.1
_FIRST_GUEST_SECONDS: Final = 5.0
"""How long a new helper waits for its first guest. The process that has started the helper may have
ended before it became a guest."""
_INSTALLING_SECONDS: Final = 10.0
"""How long the helper continues after its file was replaced. By then, the installer has also
written the other files of the package."""
_MAX_LOG_BYTES: Final = 1 << 20

logger = logging.getLogger("kvorum.helper")


def main() -> None:
    # Close inherited files. They can include the ports of a web server, which would stay in use.
    os.closerange(LOCK_DESCRIPTOR + 1, min(system.open_files_limit(), 1 << 20))
    # The helper may outlive the guest, and must not get the signals of its terminal.
    if os.fork():
        os._exit(0)
    system.name_process(_NAME)
    with suppress(OSError, ValueError):
        system.raise_open_files_limit()
    gc.freeze()  # as in a node (process/garbage.py)
    gc.set_threshold(10_000)
    run = asyncio.run
    with suppress(ModuleNotFoundError):
        run = import_module("uvloop").run
    run(_serve(Path(sys.argv[1]), float(sys.argv[2])))


async def _serve(directory: Path, history_seconds: float) -> None:
    this, is_upgraded = Helper(os.getpid(), installed_version()), _watch_package()
    lock, stopped = descriptors.FileLock(LOCK_DESCRIPTOR), asyncio.Event()
    with system.on_signals((signal.SIGTERM, signal.SIGINT), stopped.set):
        try:
            owner = await Owner.take_over(directory, lock, history_seconds=history_seconds)
        except KvorumError as error:
            _report(to_status(error))
            return
        try:
            if owner.is_sharing:
                _detach(directory, this)
                logger.info("kvorum %s serves %s", this.version, directory)
                logger.info("ends: %s", await _wait_for_end(owner, directory, stopped, is_upgraded))
        finally:
            await owner.close()


def _detach(directory: Path, this: Helper) -> None:
    """Leave the terminal and the working directory of the first guest, and report readiness."""
    with closing(SharingFolder(directory)) as folder:
        folder.announce(this)
        log = folder.open_log()
    # A program that reads the output of the first guest must not wait for this process.
    os.dup2(log, 2)
    os.close(log)
    logging.basicConfig(format="%(asctime)s %(levelname)s pid %(process)d: %(message)s")
    logger.setLevel(logging.INFO)
    os.chdir("/")
    os.setsid()  # Until now, the launcher could kill this process through its group.
    _report(Status(message="ready"))
    os.dup2(2, 1)


def _report(status: Status) -> None:
    with suppress(BrokenPipeError):  # other guests may still need the helper
        os.write(1, status.SerializeToString())


async def _wait_for_end(
    owner: Owner, directory: Path, stopped: asyncio.Event, is_upgraded: Callable[[], bool]
) -> str:
    """Return the reason to end, as soon as there is one."""
    patience_end = time.monotonic() + _FIRST_GUEST_SECONDS
    while not stopped.is_set():
        await asyncio.sleep(_LOOK_SECONDS)
        has_guests = bool(guests_history_seconds(directory))
        if not _is_in_place(owner, directory):
            # Closing the store would create files, and a deletion in progress would then fail.
            logger.error("ends: %s", displaced(directory))
            os._exit(1)
        if is_upgraded():
            return "another version of kvorum was installed"
        if not has_guests and (owner.has_had_guests or time.monotonic() >= patience_end):
            return "no process uses the directory"
        if os.fstat(2).st_size > _MAX_LOG_BYTES:
            os.ftruncate(2, 0)
    return "it has received a signal"


def _is_in_place(owner: Owner, directory: Path) -> bool:
    """Return whether the directory is still intact.

    A deletion of the directory may begin with the file LOCK or with the folder `sharing`, so this
    checks both.
    """
    with suppress(StorageError):
        owner.check_place()
        return helper_log(directory).exists()
    return False


def _watch_package() -> Callable[[], bool]:
    """Return a function that tells whether an installer has replaced this file.

    Workers that are restarted one after the other would otherwise keep the old helper forever.
    """

    def modified_at() -> float | None:
        try:
            return Path(__file__).stat().st_mtime
        except OSError:  # Without the file, no other helper could start.
            return None

    def is_upgraded() -> bool:
        now = modified_at()
        return now is not None and now != first and time.time() - now > _INSTALLING_SECONDS

    first = modified_at()
    return is_upgraded


if __name__ == "__main__":
    main()
