"""Reads whole files without trusting their size. A mistyped name can be a dump or a device."""

import errno
from pathlib import Path
from typing import BinaryIO

from kvorum import limits


def read_all(source: BinaryIO, max_bytes: int, name: str) -> bytes:
    """Raises OSError if the source is longer, so callers treat it like any unreadable file."""
    data = source.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise OSError(errno.EFBIG, f"it has more than the limit of {max_bytes:,} bytes", name)
    return data


def read_settings_file(path: Path) -> bytes:
    """Read a file with settings, a token, certificates or a key. Raises OSError."""
    with path.open("rb") as file:
        return read_all(file, limits.MAX_SETTINGS_FILE_BYTES, str(path))
