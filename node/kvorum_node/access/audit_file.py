"""The file of the audit log.

Rules:

- The file contains only complete lines.
- Only its owner can read a new file. An existing file keeps its permissions.
- A file that was moved or deleted, for example by logrotate, is created again.
- After an error the file is closed, so that deleting it frees its space. The next line opens the
  file again.
"""

import os
from contextlib import suppress
from io import FileIO
from pathlib import Path


def _open_privately(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


class AuditFile:
    def __init__(self, path: Path) -> None:
        """Open the file for appending. Raise `OSError` if that fails."""
        self.path = path
        self._file = FileIO(path, "a", opener=_open_privately)
        self._has_partial_line = False
        """Whether the file ends with an incomplete line, for example because it is append-only."""

    def append(self, line: str) -> None:
        """Append a line, and reopen the file first if necessary. Raise `OSError` on failure."""
        try:
            if not self._is_current():
                self._file.close()
                self._file = FileIO(self.path, "a", opener=_open_privately)
            self._write(f"{line}\n".encode())
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        with suppress(OSError):  # a network file system can report a failed write again
            self._file.close()

    def _is_current(self) -> bool:
        """Whether the open file is the one at the path."""
        try:
            return not self._file.closed and os.path.samestat(
                os.fstat(self._file.fileno()), self.path.stat()
            )
        except FileNotFoundError:
            return False

    def _write(self, data: bytes) -> None:
        if self._has_partial_line and os.fstat(self._file.fileno()).st_size:
            data = b"\n" + data
        written = 0
        try:
            while written < len(data):  # a full disk first accepts a part, and then fails
                written += self._file.write(data[written:])
        except OSError:
            if written:
                self._remove_last(written)
            raise
        self._has_partial_line = False

    def _remove_last(self, size_bytes: int) -> None:
        try:
            self._file.truncate(self._file.tell() - size_bytes)
        except OSError:
            self._has_partial_line = True
