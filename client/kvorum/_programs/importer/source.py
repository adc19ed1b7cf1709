"""Provides the bytes of a file or a pipe. A file that is compressed with gzip is unpacked."""

import gzip
import zlib
from io import BufferedIOBase, BufferedReader, RawIOBase
from typing import Any, Final

from kvorum.errors import InvalidArgument

BEGINNING_BYTES: Final = 16 * 1024
"""The format is detected from this many bytes. `peek` returns only what a pipe has received."""

_GZIP: Final = b"\x1f\x8b"


def open_content(source: BufferedIOBase) -> tuple[bytes, BufferedReader]:
    """Return the beginning of the content, and a stream with the complete content.

    Raises:
        InvalidArgument: the compressed data is damaged. The stream can raise this error, too.
    """
    content = _Content(source)
    if content.beginning.startswith(_GZIP):
        content = _Content(gzip.GzipFile(fileobj=BufferedReader(content)))
    return content.beginning, BufferedReader(content)


class _Content(RawIOBase):
    """Reads the beginning of a stream in advance. Closing it does not close the stream."""

    def __init__(self, source: BufferedIOBase) -> None:
        self._source = source
        self.beginning = b""
        while missing := BEGINNING_BYTES - len(self.beginning):
            if not (piece := self._read(missing)):
                break
            self.beginning += piece
        self._unread = self.beginning

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any, /) -> int:
        data = self._unread[: len(buffer)] or self._read(len(buffer))
        self._unread = self._unread[len(data) :]
        buffer[: len(data)] = data
        return len(data)

    def _read(self, size: int) -> bytes:
        try:
            return self._source.read1(size)
        except EOFError:
            raise InvalidArgument("the gzip file is incomplete: copy or create it again") from None
        except (gzip.BadGzipFile, zlib.error) as error:
            raise InvalidArgument(f"the gzip file is damaged: {error}") from None
