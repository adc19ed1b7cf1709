"""Moves the time of a store in memory."""

from collections.abc import Coroutine
from typing import Any, overload

from kvorum._transport.embedded.backend import EmbeddedBackend
from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.errors import InvalidArgument
from kvorum.kv import KV
from kvorum.sync import SyncKV


@overload
def advance(kv: SyncKV, seconds: Duration) -> None: ...


@overload
def advance(kv: KV, seconds: Duration) -> Coroutine[Any, Any, None]: ...


def advance(kv: SyncKV | KV, seconds: Duration) -> Coroutine[Any, Any, None] | None:
    """Let time pass at once for a store in memory, with all its namespaces.

    `seconds` is a number or a timedelta. Await the result if the store is one of `kvorum.open`.
    Nothing renews a lock or a lease during the step, so it is lost if its TTL is not longer.

    Raises:
        InvalidArgument: the store is not in memory, or `seconds` is less than a millisecond.
    """
    milliseconds = to_milliseconds("seconds", seconds)
    if isinstance(kv, SyncKV):
        return kv.run(lambda store: _advance(store, milliseconds))
    return _advance(kv, milliseconds)


async def _advance(kv: KV, milliseconds: int) -> None:
    connection = kv._backend.connection  # noqa: SLF001 - only tests need this
    if not connection.is_in_memory:
        raise InvalidArgument(f'advance needs a store with the target "memory:", not {kv!r}')
    backend = (await connection.resolver()).root
    assert isinstance(backend, EmbeddedBackend)  # noqa: S101 - it is in memory
    epoch_ns = await connection.run(backend.advance(milliseconds))
    await connection.time.notify(to_seconds(milliseconds), epoch_ns)
