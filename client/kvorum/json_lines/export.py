"""Reads the records of an export, at one instant if the history allows it.

Each partition is one snapshot. All TTLs are the times that were left at its first page, so the
records of one transaction are all in the export, or none of them.
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Final

from kvorum import codecs, limits, toolkit
from kvorum._calls.ranges import prefix_end
from kvorum.entry import Entry, Page
from kvorum.errors import Compacted, CrossPartition
from kvorum.json_lines.records import Partition, Record, of_entry

if TYPE_CHECKING:
    from kvorum import KV

_MIN_TTL_SECONDS: Final = 0.001


@dataclass(slots=True)
class Export:
    """The records with a prefix."""

    kv: "KV"
    prefix: codecs.Key
    revision: int | None = None
    """None is the newest one."""
    is_torn: bool = False
    """Whether the revision has left the history, so that the later pages have newer ones."""
    expired: int = 0
    """How many records of the `revision` were left out, because they have expired since."""

    async def pages(self) -> AsyncIterator[list[Record]]:
        """Yield at least one page.

        Raises:
            Compacted, FutureRevision: the `revision` cannot be read.
            CrossPartition: there is a `revision`, and the keys are in several partitions.
        """
        stores = await self.kv.partitions()
        for number in self._numbers(len(stores)):
            store, here, at = stores[number], Partition(number, len(stores)), None
            async for page in self._list(store):
                at = at or page.at
                found = await self._convert(store, page.entries, at)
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

    async def _list(self, store: "KV") -> AsyncIterator[Page[bytes]]:
        """After a compaction, continue with the newest data behind the last key."""
        start = codecs.encode_bound(self.prefix)
        end, is_snapshot = prefix_end(start) or None, True
        cursor, last, complete = None, None, False
        while not complete:
            try:
                page = await store.list(
                    start=start,
                    end=end,
                    limit=limits.DEFAULT_PAGE_RECORDS,
                    cursor=cursor,
                    revision=self.revision,
                    snapshot=is_snapshot,
                    type="bytes",
                )
            except Compacted:
                if self.revision is not None or not is_snapshot:
                    raise
                self.is_torn, is_snapshot, cursor = True, False, None
                start = start if last is None else codecs.encode_key(last)
                continue
            yield replace(page, entries=tuple(entry for entry in page if entry.key != last))
            last = page.entries[-1].key if page.entries else last
            cursor, complete = page.cursor, page.complete

    async def _convert(
        self, kv: "KV", entries: tuple[Entry[bytes], ...], at: datetime | None
    ) -> list[Record]:
        """A key with a lease gets the time that the lease has left. Leases have no history."""
        ids = {entry.lease for entry in entries if entry.lease is not None}
        leases = await asyncio.gather(*map(kv.leases.get, ids))
        left = {lease.id: lease.remaining for lease in leases if lease is not None}
        found = []
        for entry in entries:
            record = of_entry(entry, at)
            ttl = record.ttl
            if entry.lease is not None:
                seconds = left.get(entry.lease) or 0
                ttl = seconds if ttl is None else min(ttl, seconds)
            if ttl is None or ttl > 0:
                found.append(record if ttl == record.ttl else replace(record, ttl=ttl))
            elif self.revision is not None:
                self.expired += 1
            elif entry.lease is None:  # It has expired while the node was reading the first page.
                found.append(replace(record, ttl=_MIN_TTL_SECONDS))
            elif (newer := await kv.get(entry.key, type="bytes")) and newer.lease != entry.lease:
                found += await self._convert(kv, (newer,), at)
        return found
