"""The number of the last synced write, which shows whether a write-ahead log (WAL) has lost data.

After a crash, a WAL may end with an incomplete record, because a write was in progress. It may also
end early because the disk has altered a synced record: if the length of a record is damaged, the
record looks incomplete. The WAL alone cannot distinguish these cases. Therefore, the engine numbers
its writes, and after each sync it stores here the number of the last write that was synced. If an
engine finds fewer writes when it opens, it has lost synced data.

The mark is written in place, and synced only every 256th time. It is exact after SIGKILL, and may
be some syncs old after a power failure. It is never ahead of the last sync. Syncing it every time
would double the cost of a write.

File format: `number u64 | CRC32 of the number u32`, big-endian. The file is smaller than a disk
sector, which is written atomically.
"""

import os
import struct
from pathlib import Path
from typing import Final, Self
from zlib import crc32

from kvorum._base.atomic_file import write_durably
from kvorum._base.platform import system
from kvorum.errors import StorageError
from kvorum_node.storage.engine import REPLACE_NODE

FILE_NAME: Final = "SYNCED"
SYNC_EVERY: Final = 256

_NUMBER: Final = struct.Struct(">Q")
_CHECKSUM: Final = struct.Struct(">I")


class SyncMark:
    """The open mark of one directory. `number` is the last write that is known to be synced."""

    def __init__(self, descriptor: int, number: int) -> None:
        self._descriptor = descriptor
        self._until_sync = SYNC_EVERY
        self.number = number

    @staticmethod
    def create_if_missing(directory: Path) -> None:
        """Create the mark with the number 0: nothing is synced yet."""
        if not (directory / FILE_NAME).exists():
            write_durably(directory / FILE_NAME, _encode(0))

    @classmethod
    def open(cls, directory: Path) -> Self:
        """Open the mark.

        Raises:
            StorageError: it is missing or damaged.
        """
        path = directory / FILE_NAME
        try:
            descriptor = os.open(path, os.O_RDWR | system.BINARY)
        except OSError as error:
            raise StorageError(
                f"cannot open {path}: {error.strerror}. Without it, the node cannot check"
                f" whether its log is complete; {REPLACE_NODE}"
            ) from error
        content = system.read_start(descriptor, _NUMBER.size + _CHECKSUM.size + 1)
        number = int.from_bytes(content[: _NUMBER.size], "big")
        if content != _encode(number):
            os.close(descriptor)
            raise StorageError(f"{path} is damaged; {REPLACE_NODE}")
        return cls(descriptor, number)

    def advance(self, number: int) -> None:
        """Record that every write through this one has been synced."""
        system.write_start(self._descriptor, _encode(number))
        self.number = number
        self._until_sync -= 1
        if self._until_sync == 0:
            system.sync_data(self._descriptor)
            self._until_sync = SYNC_EVERY

    def close(self) -> None:
        os.close(self._descriptor)


def _encode(number: int) -> bytes:
    content = _NUMBER.pack(number)
    return content + _CHECKSUM.pack(crc32(content))
