"""Reads the records of an export, at one instant.

Each partition is one snapshot. All TTLs are the times that were left at its first page, so the
records of one transaction are all in the export, or none of them. They are added to the time of
this machine, because an import does not know whether the log time of the store was right.
"""

import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING

from kvorum import codecs, limits, toolkit
from kvorum._base.task_groups import gather_or_cancel
from kvorum._calls.ranges import prefix_end
from kvorum._programs.json_lines.records import MIN_TTL_SECONDS, Partition, Record, of_entry
from kvorum.entry import Entry, Page, UpTo
from kvorum.errors import Compacted, CrossPartition, InvalidArgument

if TYPE_CHECKING:
    from kvorum import KV


@dataclass(slots=True)
class Export:
    """The records with a prefix."""

    kv: KV
    prefix: codecs.Key
    revision: int | None = None
    """None is the newest one."""
    may_be_torn: bool = False
    """Whether to continue with newer data if the revision leaves the history."""
    is_torn: bool = False
    """Whether the revision has left the history, so that the later pages have newer ones."""
    expired: int = 0
    """How many records of the `revision` were left out, because they have expired since."""

    async def pages(self) -> AsyncIterator[list[Record]]:
        """Yield at least one page.

        Raises:
            Compacted, FutureRevision: the `revision` cannot be read.
            InvalidArgument: the revision of the first page has left the history.
            CrossPartition: there is a `revision`, and the keys are in several partitions.
        """
        stores = await self.kv.partitions()
        for number in self._numbers(len(stores)):
            store, here, at = stores[number], Partition(number, len(stores)), None
            began = time.time()
            async for page in self._list(store):
                at = at or page.at
                found = await self._convert(store, page.entries, at, began)
                if len(stores) > 1:
                    found = [replace(r, partition=here) if here.binds(r) else r for r in found]
                yield found

    def _numbers(self, partitions: int) -> range:
        if self.revision is None or partitions == 1:
            return range(partitions)
        if not toolkit.has_hash_tag(self.prefix):
            raise CrossPartition(
                "each partition has its own revisions: export one partition with --namespace"
                f" {self.kv.namespace_name}/NUMBER"
            )
        number = toolkit.partition_of(self.prefix, partitions)
        return range(number, number + 1)

    async def _list(self, store: KV) -> AsyncIterator[Page[bytes]]:
        """After a compaction, a torn export continues with the newest data behind the last key."""
        start = codecs.encode_bound(self.prefix)
        end, is_snapshot = prefix_end(start) or None, True
        cursor, last, complete = None, None, False
        while not complete:
            try:
                page = await store.list(
                    start=start,
                    end=end,
                    limit=UpTo(limits.DEFAULT_PAGE_RECORDS),
                    cursor=cursor,
                    revision=self.revision,
                    snapshot=is_snapshot,
                    type="bytes",
                )
            except Compacted as error:
                if self.revision is not None or not is_snapshot:
                    raise
                if not self.may_be_torn:
                    raise InvalidArgument(
                        "the export is incomplete, because its revision has left the history: keep"
                        " a longer history, and export again. `kvorum export --allow-inconsistent`"
                        " continues with newer data, and can contain a part of a transaction"
                    ) from error
                self.is_torn, is_snapshot, cursor = True, False, None
                start = start if last is None else codecs.encode_key(last)
                continue
            yield replace(page, entries=tuple(entry for entry in page if entry.key != last))
            last = page.entries[-1].key if page.entries else last
            cursor, complete = page.cursor, page.complete

    async def _convert(
        self, kv: KV, entries: tuple[Entry[bytes], ...], at: datetime | None, began: float
    ) -> list[Record]:
        """A key with a lease gets the time that the lease has left. Leases have no history.

        `at` is the log time of the first page, and `began` its Unix time.
        """
        ids = {entry.lease for entry in entries if entry.lease is not None}
        asked = time.time()
        leases = await gather_or_cancel(map(kv.leases.get, ids))
        left = {lease.id: lease.remaining for lease in leases if lease is not None}
        found = []
        for entry in entries:
            record = of_entry(entry, at)
            ends = [] if record.ttl is None else [(began, record.ttl)]
            if entry.lease is not None:
                ends.append((asked, left.get(entry.lease) or 0))
            if not ends:
                found.append(record)
            elif (ttl := min(seconds for _, seconds in ends)) > 0:
                found.append(replace(record, ttl=ttl, expires_at=min(map(sum, ends))))
            elif self.revision is not None:
                self.expired += 1
            elif entry.lease is None:  # It has expired while the node was reading the first page.
                found.append(replace(record, ttl=MIN_TTL_SECONDS, expires_at=began))
            elif (newer := await kv.get(entry.key, type="bytes")) and newer.lease != entry.lease:
                found += await self._convert(kv, (newer,), at, began)
        return found
