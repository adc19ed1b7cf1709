"""The position of the first rows in EXPIRY, and of the first key lease that expires.

Expired records are deleted at the start of EXPIRY. Each deleted row leaves a tombstone, which scans
from the start must skip until the engine has compacted it. Skipping a million tombstones takes a
second.

The positions are only in memory. They are lower bounds, so they never change the results of a scan.
"""

from typing import Final

from kvorum_node.storage.layout import ExpiryKind

NEVER_MS: Final = 2**63 - 1


class Horizon:
    __slots__ = ("first_lease_ms", "first_record_ms", "first_row")

    def __init__(self) -> None:
        self.first_row = b""
        """No row has a smaller key."""
        self.first_record_ms = 0
        """No record that exists at the current log time expires earlier."""
        self.first_lease_ms = 0
        """No stored key lease expires earlier. NEVER_MS therefore means that there is none."""

    def copy_from(self, other: Horizon) -> None:
        self.first_row, self.first_record_ms = other.first_row, other.first_record_ms
        self.first_lease_ms = other.first_lease_ms

    def note(self, row: bytes, expire_time_ms: int, kind: ExpiryKind) -> None:
        """Update the positions before a row is written."""
        self.first_row = min(self.first_row, row)
        if kind is ExpiryKind.RECORD:
            self.first_record_ms = min(self.first_record_ms, expire_time_ms)
