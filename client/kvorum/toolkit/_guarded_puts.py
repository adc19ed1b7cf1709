"""Keeps a record together with its index entries, in the calls of the store that programs make."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import wraps
from inspect import markcoroutinefunction
from typing import Any, cast

from kvorum._base.threads.transaction_guard import unguarded
from kvorum._calls import checks, operations
from kvorum._calls.atomic import Atomic
from kvorum._calls.deadline import Deadline
from kvorum._calls.transaction import Transaction
from kvorum.codecs import codec_of
from kvorum.durations import Duration
from kvorum.entry import IndexEntry
from kvorum.kv import KV
from kvorum.toolkit import unwrap
from kvorumpb.v1.command_pb2 import Operation


def refuse_plain_puts(kv: KV, name: str, *, has_function: bool) -> None:
    """From now on, a put of a record of this collection needs `index_entries`."""
    kv._indexed.declare(name, has_function=has_function)  # noqa: SLF001 - only patterns need this


def needed_by_commit[F: Callable[..., Any]](method: F) -> F:
    """Let the commit of `atomic` raise while a call of this coroutine method has not finished.

    The method works for the transaction, so a body may call it although it reads from the store.
    """
    outside = unguarded(method)

    @wraps(method)
    def begin(self: object, atomic: Any, *args: Any, **options: Any) -> Any:
        work = outside(self, writes := unwrap(atomic), *args, **options)
        if isinstance(writes, Atomic):
            writes._begun += (work,)  # noqa: SLF001 - only patterns need this
        elif isinstance(writes, Transaction):
            writes._attempt.begun += (work,)  # noqa: SLF001 - as above
        return work

    # Without the mark, a mock of the method could not be awaited.
    return cast("F", markcoroutinefunction(begin))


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
