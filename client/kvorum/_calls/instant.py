"""The log time at which all reads of a transaction see their revision.

A read at a revision also returns the records that have expired since the revision was written. The
transaction must decide about all of them by the same time. That is the time of its first read, with
one restriction: the revision must still have been the newest one then. A renewal that was not
committed yet at the first read can have an earlier time, and the renewed key must not be missed.

    confirmed                                    latest
    |--------------------------------------------|---------> log time
    the revision was the newest one up to here   the first read

A record that expires in between is present, and `latest` moves before its expiry. All decisions are
therefore right for the instant `confirmed`, also if it advances later. A node waits until log time
has passed an overdue record, so a record that expired before the transaction is absent.
"""

from kvorum import limits
from kvorumpb.v1.command_pb2 import Record


class Instant:
    """Decides which records have expired for one attempt of a transaction."""

    def __init__(self, log_time_ms: int = 0, now_ms: int = 0) -> None:
        """Take the times in the first response. Not all responses have `now_ms`."""
        self._confirmed_ms = log_time_ms
        self._latest_ms = max(now_ms, log_time_ms) if now_ms else limits.MAX_INTEGER

    def confirm(self, log_time_ms: int) -> None:
        """Take the log time of a later response, up to which the revision was the newest one."""
        self._confirmed_ms = max(self._confirmed_ms, min(log_time_ms, self._latest_ms))

    def shows(self, record: Record) -> bool:
        """Return whether the record exists. The answer also binds all later ones."""
        expires_ms = record.expire_time_ms
        if expires_ms > self._confirmed_ms:
            self._latest_ms = min(self._latest_ms, expires_ms - 1)
        return not 0 < expires_ms <= self._confirmed_ms
