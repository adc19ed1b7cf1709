"""Adds a put to the transaction of a caller, with a check that this caller never sees fail."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from kvorum._calls import checks, operations
from kvorum._calls.atomic import Atomic
from kvorum._calls.deadline import Deadline
from kvorum.codecs import codec_of
from kvorum.durations import Duration
from kvorum.entry import IndexEntry
from kvorumpb.v1.command_pb2 import Operation


@dataclass(frozen=True, slots=True)
class Indexed:
    """The index entries of a record, which are right while a catalog has this revision."""

    entries: Sequence[IndexEntry]
    revision: int


def put_guarded(
    atomic: Atomic,
    key: str,
    data: bytes,
    *,
    ttl: Duration | None,
    keep_ttl: bool,
    catalog: str,
    indexed: Indexed,
    index_again: Callable[[Deadline], Awaitable[Indexed]],
) -> None:
    """If the key `catalog` has another revision, `commit` calls `index_again` and continues."""

    def put(entries: Sequence[IndexEntry]) -> Operation:
        codec = codec_of("bytes")
        return operations.put(
            key, data, ttl=ttl, keep_ttl=keep_ttl, index_entries=entries, codec=codec
        )

    async def renew(deadline: Deadline) -> tuple[int, Operation]:
        new = await index_again(deadline)
        return new.revision, put(new.entries)

    check = checks.check_key(catalog, {"revision": indexed.revision})
    atomic._append_guarded(put(indexed.entries), check, renew)  # noqa: SLF001 - only patterns need this
