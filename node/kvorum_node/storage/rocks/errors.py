"""Converts the exceptions of rocksdict."""

import errno
import os
import re
from pathlib import Path
from typing import Final

from rocksdict import DbClosedError

from kvorum.errors import DataDirectoryInUse, StorageError
from kvorum_node.storage.engine import REPLACE_NODE, damage_error, unreadable_error
from kvorum_node.storage.pinned_folder import PinnedFolder

_LOST_FILES: Final = re.compile(
    r"^Corruption|/CURRENT: does not exist|No such file or directory: .*/MANIFEST-\d+:"
)
"""RocksDB's texts for a database that cannot be opened, because a file is damaged or missing."""


def is_of_rocksdb(error: Exception) -> bool:
    """Return False for an exception of another class, which a signal handler may have raised."""
    return type(error) in (Exception, DbClosedError)


def storage_error(what: str, error: Exception, folder: PinnedFolder | None = None) -> StorageError:
    """Convert an error of rocksdict, which raises bare exceptions with RocksDB's text."""
    if isinstance(error, DbClosedError):
        return StorageError(f"{what}: the engine is closed")
    text = str(error) if folder is None else folder.readable(str(error))
    if "lock hold by current process" in text or "While lock file" in text:
        return DataDirectoryInUse(f"{what}: it is open already ({text})")
    if text.endswith(os.strerror(errno.EIO)):
        return unreadable_error(f"{what}: {text}")
    if text.startswith("Corruption"):
        return damage_error(f"{what}: {text}")
    return StorageError(f"{what}: {text}")


def opening_error(path: Path, error: Exception, folder: PinnedFolder) -> StorageError:
    """Like `storage_error`, but name the remedy if no further attempt can open the database."""
    converted = storage_error(f"cannot open {path}", error, folder)
    if not _LOST_FILES.search(str(error)):
        return converted
    return damage_error(f"{str(converted).rstrip().removesuffix('.')}; {REPLACE_NODE}")
