"""Reads the records of one set of feature flags.

Rule of this file: an invalid record affects only its own flag.
"""

from collections.abc import Mapping
from copy import copy as copy_of
from typing import Final, NamedTuple

from kvorum import keys, limits
from kvorum.entry import Entry
from kvorum.errors import DecodeError
from kvorum.kv import KV
from kvorum.patterns.flags import rules
from kvorum.patterns.flags.rules import Flag
from kvorum.patterns.pagination import Paginator
from kvorum.toolkit import check_one_partition


class FlagSet(NamedTuple):
    """All flags at one revision. If a flag cannot be decoded, its error is stored instead."""

    flags: Mapping[str, Flag | DecodeError]
    revision: int


class Records:
    """The keys that begin with `NAME:`."""

    def __init__(self, kv: KV, name: str) -> None:
        self.kv: Final = kv
        self.prefix: Final = keys.prefix(keys.check_name(name, "a set of feature flags"))

    def key(self, name: str) -> str:
        return self.prefix + keys.check_name(name, "a feature flag")

    def name(self, key: str) -> str:
        return key.removeprefix(self.prefix)

    def decode(self, entry: Entry[bytes]) -> Flag:
        return rules.decode(entry.key, self.name(entry.key), entry.value, entry.revision)

    def decode_any(self, entry: Entry[bytes]) -> Flag | DecodeError:
        try:
            return self.decode(entry)
        except DecodeError as error:
            return copy_of(error)  # Its traceback would keep the store alive.

    def through(self, kv: KV) -> Records:
        """Return the same records in another store for the same data."""
        name = self.prefix.removesuffix(":")
        return Records(check_one_partition(kv, name, "the set of flags"), name)

    async def read(self, timeout: float | None, *, page_size: int | None = None) -> FlagSet:
        size = page_size or limits.DEFAULT_PAGE_RECORDS
        records = Paginator(self.kv, self.prefix, max_page_size=size, snapshot=True, type="bytes")
        flags: dict[str, Flag | DecodeError] = {}
        revision = 0
        async for page in records.pages(size=size, timeout=timeout):
            flags.update((self.name(entry.key), self.decode_any(entry)) for entry in page)
            revision = page.revision
        return FlagSet(flags, revision)
