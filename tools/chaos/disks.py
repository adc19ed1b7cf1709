"""Provides a disk for each node, which can be full or slow, or lose its power.

    full    a filled file system in a file of IMAGE_BYTES (ext4, on a loop device)
    power   that file system is shut down, which drops all data that is not synced
    slow    the fsyncs of the node wait, or hang (tools/support/slow_disk.py)

If the machine does not support this, the nodes have ordinary directories, and `lacks_full` and
`lacks_slow` contain the reason. File systems are only mounted inside a mount namespace (see
netns.py), and disappear together with it.
"""

import contextlib
import fcntl
import os
import shutil
import subprocess
import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from kvorum.limits import KIB, MIB
from tools.support import slow_disk

IMAGE_BYTES: Final = 256 * MIB
EXT4_IOC_SHUTDOWN: Final = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH: Final = (2).to_bytes(4, sys.byteorder)


class Disks:
    """The data directories of the nodes: DIR/<node>/data."""

    def __init__(
        self,
        directory: Path,
        names: Collection[str],
        *,
        may_mount: bool,
        size_bytes: int = IMAGE_BYTES,
    ) -> None:
        self._size_bytes = size_bytes
        self._directory = directory
        self._mounted: list[Path] = []
        self.lacks_full = self._probe_mount(may_mount=may_mount)
        if not self.lacks_full:
            for name in names:
                self._mount(name)
        self.lacks_slow = slow_disk.missing()
        directory.mkdir(parents=True, exist_ok=True)
        self._slow = {name: slow_disk.SlowDisk(directory / f"{name}.delay") for name in names}

    def prefix(self, name: str) -> Sequence[str]:
        """The beginning of the command of a node, without which `set_delay` has no effect."""
        return () if self.lacks_slow else self._slow[name].prefix

    def data_dir(self, name: str) -> Path:
        return self._directory / name / "data"

    def fill(self, name: str) -> None:
        """Fill the file system of the node completely."""
        with self._filler(name).open("wb", buffering=0) as file, contextlib.suppress(OSError):
            while file.write(bytes(64 * KIB)):
                pass

    def free(self, name: str) -> None:
        self._filler(name).unlink(missing_ok=True)

    def cut_power(self, name: str) -> None:
        """Drop the unsynced data of the node. Its disk fails until `restore_power`."""
        path = self._directory / name
        if path not in self._mounted or not path.is_mount():
            # The call would shut down the file system of the machine.
            raise RuntimeError(f"{name} has no file system of its own")
        root = os.open(path, os.O_DIRECTORY)
        try:
            fcntl.ioctl(root, EXT4_IOC_SHUTDOWN, EXT4_GOING_FLAGS_NOLOGFLUSH)
        finally:
            os.close(root)

    def restore_power(self, name: str) -> None:
        """Mount the disk again, which recovers its journal. The node must have ended."""
        path = self._directory / name
        image, copy = path.with_suffix(".ext4"), path.with_suffix(".copy")
        _run("umount", "--lazy", path)
        # While anything refers to the failed file system, a mount of its image would return it.
        _run("cp", "--sparse=always", image, copy)
        _run("mount", "-o", "loop", copy.replace(image), path)

    def set_delay(self, name: str, seconds: float) -> None:
        self._slow[name].set_delay(seconds)

    def wipe(self, name: str) -> None:
        shutil.rmtree(self.data_dir(name), ignore_errors=True)

    def remove(self) -> None:
        """Unmount all file systems. The nodes must have ended."""
        for path in self._mounted:
            subprocess.run(["umount", "--lazy", str(path)], check=False)
            path.with_suffix(".ext4").unlink()
        self._mounted.clear()

    def _filler(self, name: str) -> Path:
        return self._directory / name / "filler"

    def _probe_mount(self, *, may_mount: bool) -> str:
        if not may_mount:
            return "small file systems need network namespaces"
        if shutil.which("mkfs.ext4") is None:
            return "there is no mkfs.ext4"
        try:
            self._mount("probe")
        except subprocess.CalledProcessError as error:
            return f"cannot mount a small file system: {error.stderr.strip()}"
        self.remove()
        return ""

    def _mount(self, name: str) -> None:
        path = self._directory / name
        path.mkdir(parents=True, exist_ok=True)
        image = path.with_suffix(".ext4")
        with image.open("wb") as file:
            file.truncate(self._size_bytes)
        _run("mkfs.ext4", "-q", "-F", "-m0", image)
        _run("mount", "-o", "loop", image, path)
        self._mounted.append(path)


def _run(*command: str | Path) -> None:
    subprocess.run(command, capture_output=True, text=True, check=True)
