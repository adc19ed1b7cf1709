"""Makes the fsyncs of a real process slow, or lets them hang. The delay can change at any time.

    disk = SlowDisk(directory / "n1.delay")
    subprocess.Popen([*disk.prefix, "kvorum", "node", "n1"])
    disk.set_delay(0.2)

Reads and unsynced writes keep their speed. This needs Linux 5.19 and a C compiler, but not root.
"""

import atexit
import functools
import math
import shutil
import struct
import subprocess
import tempfile
from pathlib import Path
from typing import Final

HANG: Final = math.inf
"""With this delay, fsyncs wait until another delay is set."""


class SlowDisk:
    """The disk of all processes that are started with `prefix`. `file` is created for the delay."""

    def __init__(self, file: Path) -> None:
        self._file = file.absolute()
        file.touch()
        self.set_delay(0)

    @property
    def prefix(self) -> tuple[str, ...]:
        """The beginning of a command. The rest of the command runs with the same process ID."""
        return str(_program()), str(self._file)

    def set_delay(self, seconds: float) -> None:
        """Add this time to each fsync, also to those that already wait."""
        with self._file.open("r+b") as file:  # Truncation would show the reader an empty file.
            file.write(struct.pack("d", seconds))


@functools.cache
def missing() -> str:
    """The reason why this machine does not support slow disks. "" if it does."""
    try:
        _run(*SlowDisk(_program().with_name("probe")).prefix, "true")
    except OSError as error:
        return f"cannot delay fsyncs: {error}"
    return ""


@functools.cache
def _program() -> Path:
    """Compile slow_disk.c into a directory that exists until this process ends."""
    program = Path(tempfile.mkdtemp(prefix="kvorum-"), "slow_disk")
    atexit.register(shutil.rmtree, program.parent, ignore_errors=True)
    _run("cc", "-o", str(program), str(Path(__file__).with_suffix(".c")))
    return program


def _run(*command: str) -> None:
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if ran.returncode:
        raise OSError(ran.stderr.strip())
