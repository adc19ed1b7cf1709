"""Keeps a store usable for its user after a process of root has opened it.

RocksDB creates new files whenever it opens a database, also for a single read. If they belonged to
root, the user's programs might not be able to open the store again.
"""

import os
import stat
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from kvorum._base.platform import descriptors


def hand_over(directory: Path, names: Collection[str], owner: os.stat_result) -> None:
    """Give root's files in these entries of the directory to the user and the group of `owner`.

    The user can put links to other files of root into the directory. Those files remain unchanged.
    """
    top = f"{directory}/."  # `fwalk` would not follow a link at the end of the path
    with suppress(OSError):
        for folder, folders, files, descriptor in os.fwalk(top):
            if folder == top:
                folders[:], files[:] = {*folders} & {*names}, {*files} & {*names}
            for name in (*folders, *files):
                with suppress(OSError):  # RocksDB has deleted it, or it is a symbolic link
                    _hand_over(name, descriptor, owner)


def _hand_over(name: str, folder: int, owner: os.stat_result) -> None:
    if os.stat(name, dir_fd=folder, follow_symlinks=False).st_uid != 0:
        return
    descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder)
    try:
        found = os.fstat(descriptor)
        if found.st_uid == 0 and (stat.S_ISDIR(found.st_mode) or found.st_nlink == 1):
            os.fchown(descriptor, owner.st_uid, owner.st_gid)
    finally:
        descriptors.close_descriptor(descriptor)
