"""Decides to which partition a record is written, and finds the records that a store would refuse.

Rules of this module:

- The key selects the partition, so the number of partitions can differ from that of the export.
- A record returns to the partition that its line names only if the number is the same.
- Otherwise, a key is written to a foreign partition only with --foreign.
- Nothing here changes a record. All checks can therefore precede the first write.
"""

import re
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from typing import TYPE_CHECKING, Final, Self

from kvorum import codecs, keys, toolkit
from kvorum._base.protocol.namespaces import split_reference
from kvorum._programs.importer import claims
from kvorum._programs.importer.collections import indexes_in
from kvorum._programs.importer.existing import ADVICE, difference, read_stored
from kvorum._programs.importer.record_writer import number_of
from kvorum._programs.json_lines.records import Partition, Record, local_unique_index
from kvorum.entry import Entry, IndexEntry
from kvorum.errors import InvalidArgument, PermissionDenied

if TYPE_CHECKING:
    from kvorum import KV

MAX_LOOKUPS: Final = 32
"""For more values of a unique index, the index is scanned."""
KEYS_AT_A_TIME: Final = 256

_PATTERN_KEY: Final = re.compile(
    r"(?:(?P<queue>queue):(?=[^:]+:job:)|(?P<cache>cache):(?=[^:]+:e:)|(?=[^:]+:[^:]+:life:)"
    r"|(?P<other>collection|chunked|sharded_counter):)(?P<name>[^:]+)"
)
"""A record that shows the name of a pattern whose keys must be in one partition."""


@dataclass(frozen=True, slots=True)
class Taken:
    """A unique value that the record with the key needs, and that the owner has in the store."""

    number: int
    """The position of the store in `Destination.stores`."""
    key: str
    index: str
    value: str
    owner: str

    def __str__(self) -> str:
        return (
            f"{self.key!r} needs the value {self.value!r:.80} of the unique index {self.index!r},"
            f" which belongs to {self.owner!r} in the store"
        )


@dataclass(frozen=True, slots=True)
class Destination:
    """The store into which records are imported."""

    kv: KV
    stores: Sequence[KV]
    """Its partitions, or only the store itself."""
    selected: Partition | None
    """The partition that --namespace names, as in `cache/3`."""
    allows_foreign: bool

    @classmethod
    async def of(cls, kv: KV, *, allows_foreign: bool) -> Self:
        stores = await kv.partitions()
        name, number = split_reference(kv.namespace_name)
        if number is None:
            return cls(kv, stores, None, allows_foreign)
        total = await toolkit.partition_count(kv.namespace(name))
        return cls(kv, stores, Partition(number, total), allows_foreign)

    def place(self, record: Record) -> Record:
        """Return the record with the partition that must write it, or none if its key decides.

        Raises:
            InvalidArgument: the record cannot be written, or it needs --foreign.
        """
        origin, total = record.partition, len(self.stores)
        if total == 1:
            if self.selected and not self.allows_foreign and self.selected.is_foreign(record.key):
                whole, _ = split_reference(self.kv.namespace_name)
                raise InvalidArgument(
                    f"{record.key!r} would be a foreign key in {self.kv.namespace_name}, which"
                    f" programs that use the whole namespace do not find: give --namespace {whole},"
                    " or --foreign if your programs use this partition by itself"
                )
            return record if origin is None else replace(record, partition=None)
        if origin is not None and origin.total == total:
            return record
        if origin is not None:
            raise InvalidArgument(
                f"{record.key!r} depends on the partition {origin.number} of {origin.total}, which"
                f" a program has selected itself, and this namespace has {total}: export that"
                f" partition with --namespace NAME/{origin.number}, and import it with"
                f" {self._into_one_partition}"
            )
        if (index := local_unique_index(record)) is not None:
            raise InvalidArgument(
                f"the index {index!r} of {record.key!r} cannot be unique over {total} partitions,"
                " because the index and the key have no common hash tag: import these records into"
                f" a namespace without partitions, or with {self._into_one_partition}"
            )
        return record

    async def check(self, records: Iterable[Record]) -> list[Taken]:
        """Compare the records with each other and with the unique indexes of the store.

        `records` is read several times. Returns the unique values that other keys have now.

        Raises:
            InvalidArgument: a record would be refused, or would replace another one.
            PermissionDenied: the user may not write a record.
        """
        if len(self.stores) == 1:
            _refuse_merged_keys(records)
        await _require_permissions(self.stores[0], records)
        taken = []
        with claims.collect(self._unique_values(records)) as wanted:
            if dispute := wanted.dispute():
                value, first, second = map(codecs.decode_key, dispute[1:])
                raise InvalidArgument(
                    f"{first!r} and {second!r} both have the value {value!r:.80} of the unique"
                    f" index {dispute.scope.partition(' ')[2]!r}: remove one of them from the file"
                )
            for scope in wanted.scopes():
                partition, _, index = scope.partition(" ")
                number, values = int(partition), wanted.first_names(scope, MAX_LOOKUPS + 1)
                async for entry in _scan_values(self.stores[number], index, values):
                    value = entry.index_value or ""
                    is_unique = IndexEntry(index, value, unique=True) in entry.index_entries
                    claimant = wanted.claimant(scope, codecs.encode_bound(value))
                    if is_unique and claimant and (key := codecs.decode_key(claimant)) != entry.key:
                        taken.append(Taken(number, key, index, value, owner=entry.key))
        return taken

    def owners(self, taken: list[Taken], records: Iterable[Record]) -> list[list[Record]]:
        """Return the records that must be written first, because they free the taken values.

        Records that need values of each other are in the same group.

        Raises:
            InvalidArgument: no record replaces the owner of a value.
        """
        left = {(one.number, one.owner): one for one in taken}
        found = {
            place: record
            for record in (records if left else ())
            if left.pop(place := (self.number_of(record), record.key), None)
        }
        for one in left.values():
            raise InvalidArgument(f"{one}: delete or change one of the records")
        groups = {place: [place] for place in found}
        for one in taken:
            pair = groups.get((one.number, one.key), []), groups[one.number, one.owner]
            smaller, larger = sorted(pair, key=len)
            if smaller is not larger:
                larger += smaller
                groups |= dict.fromkeys(smaller, larger)
        return [[found[one] for one in group] for key, group in groups.items() if key == group[0]]

    def number_of(self, record: Record) -> int:
        """Return the position in `stores` of the store that gets a record which `place` accepts."""
        return number_of(record, len(self.stores))

    async def count_existing(self, records: Iterable[Record]) -> int:
        """Return how many of the records have a key that exists in the store."""
        count = 0
        async for _ in self._existing(records):
            count += 1
        return count

    async def refuse_changes(self, records: Iterable[Record]) -> None:
        """Raise `InvalidArgument` if a record differs from the stored one with its key."""
        first, count = None, 0
        async for record, stored in self._existing(records):
            # An import never changes a catalog.
            if (how := difference(record, stored)) and indexes_in(record) is None:
                first, count = first or how, count + 1
        if first:
            raise InvalidArgument(
                f"{first} (records that differ: {count:,}), so nothing was written: {ADVICE}"
            )

    async def _existing(
        self, records: Iterable[Record]
    ) -> AsyncIterator[tuple[Record, Entry[bytes]]]:
        """Yield the records whose keys exist. An import under a new prefix needs only one read."""
        with suppress(PermissionDenied):
            prefix = _common_prefix(record.key for record in records)
            for store in self.stores:
                if (await store.list(prefix or "", limit=1, keys_only=True)).entries:
                    break
            else:
                return
        remaining = iter(records)
        while some := list(islice(remaining, KEYS_AT_A_TIME)):
            parts: defaultdict[int, list[Record]] = defaultdict(list)
            for record in some:
                parts[self.number_of(record)].append(record)
            for number, part in parts.items():
                async for pair in read_stored(self.stores[number], part):
                    yield pair

    async def notes(self, records: Iterable[Record]) -> list[str]:
        """Return notes about records that the store accepts, but that programs may not find."""
        notes = []
        if await toolkit.evicts(self.kv):
            notes.append(
                "the namespace is a cache: it evicts records near its quota, also during an import,"
                " and most patterns refuse it"
            )
        if len(self.stores) > 1 and (names := _scattered_patterns(records)):
            notes.append(
                f"patterns whose name has no hash tag: {', '.join(names[:5])}"
                f"{', ...' * (len(names) > 5)}. They need one partition, so programs cannot use"
                " their records here: import them into a namespace without partitions, or with"
                f" {self._into_one_partition}"
            )
        if len(self.stores) > 1 and not self.allows_foreign and (count := _count_foreign(records)):
            notes.append(
                f"foreign keys: {count:,}. They stay in the partitions that they were exported"
                " from, where programs that use the whole namespace do not find them"
            )
        return notes

    @property
    def _into_one_partition(self) -> str:
        name = self.kv.namespace_name
        return (
            f"--namespace {name}/NUMBER --foreign (`kvorum namespace show {name} --key KEY`"
            " finds the partition that your program selects with KEY)"
        )

    def _unique_values(self, records: Iterable[Record]) -> Iterator[tuple[str, bytes, bytes]]:
        """Yield the claims of keys to unique values. Their scope is the partition and the index."""
        for record in records:
            for entry in record.index_entries:
                if entry.unique:
                    scope = f"{self.number_of(record)} {entry.index}"
                    yield scope, codecs.encode_bound(entry.value), codecs.encode_key(record.key)


def _refuse_merged_keys(records: Iterable[Record]) -> None:
    """Refuse equal keys of different partitions, because one store could keep only one of them."""
    origin = next((one.partition for one in records if one.partition is not None), None)
    if origin is None:
        return
    rows = (("", codecs.encode_key(one.key), str(one.partition).encode()) for one in records)
    with claims.collect(rows) as origins:
        if dispute := origins.dispute():
            raise InvalidArgument(
                f"{codecs.decode_key(dispute.name)!r} exists in several partitions, and one record"
                f" would replace the other: import the file into a namespace with {origin.total}"
                " partitions, or export each partition by itself with --namespace NAME/NUMBER"
            )


def _common_prefix(names: Iterator[str]) -> str | None:
    """Return None if there are no names."""
    if (common := next(names, None)) is not None:
        for name in names:
            while not name.startswith(common):
                common = common[:-1]
    return common


async def _require_permissions(kv: KV, records: Iterable[Record]) -> None:
    """Raise `PermissionDenied` unless the user may write all keys and indexes."""

    def names() -> Iterator[str]:
        """An index needs the same permission as a key with its name."""
        for record in records:
            yield record.key
            yield from (entry.index for entry in record.index_entries)

    async def ask(some: Iterable[str]) -> None:
        # A transaction without checks never runs this branch, but the user needs its permissions.
        probe = kv.atomic().otherwise()
        for name in some:
            probe.put(name, b"", type="bytes")
        await probe.commit()

    if (common := _common_prefix(names())) is None:
        return
    # Permissions apply to prefixes, so one call is enough for most users. No role names NUL.
    with suppress(PermissionDenied):
        await ask([common or "\0"])
        return
    remaining = names()
    while some := dict.fromkeys(islice(remaining, KEYS_AT_A_TIME)):
        await ask(some)


async def _scan_values(kv: KV, index: str, values: list[bytes]) -> AsyncIterator[Entry[None]]:
    """Yield the entries that have one of the values in the index.

    With more than MAX_LOOKUPS values, yield all entries from the first value on.
    """
    if len(values) <= MAX_LOOKUPS:
        scans = [kv.scan(index=index, value=value, keys_only=True) for value in values]
    else:
        scans = [kv.scan(index=index, start=values[0], keys_only=True)]
    for scan in scans:
        async for entry in scan:
            yield entry


def _count_foreign(records: Iterable[Record]) -> int:
    return sum(one.partition.is_foreign(one.key) for one in records if one.partition is not None)


def _scattered_patterns(records: Iterable[Record]) -> list[str]:
    """Return the patterns whose records would be spread over the partitions."""
    found = set[str]()
    for record in records:
        if record.partition is not None:
            return []  # The programs select partitions themselves, where any name works.
        if (match := _PATTERN_KEY.match(record.key)) and not toolkit.has_hash_tag(match[0]):
            kind = match["queue"] or match["cache"] or match["other"] or "sessions"
            found.add(f"{kind.replace('_', ' ')} {keys.unescape(match['name'])!r}")
    return sorted(found)
