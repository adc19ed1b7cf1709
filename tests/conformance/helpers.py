"""Keys and small functions for scenarios. This module is translated like the scenarios."""

import secrets
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from kvorum import KV, Entry, Transaction
from tests.conformance.with_tasks import sleep
from tests.support.eventually import DEADLINE_SECONDS

T = "{t}"
"""A hash tag. Keys that begin with it can be used together, also in a partitioned namespace."""
A, B, C, N = (T + name for name in "abcn")
SPREAD = ("f", "g", "a", "c")
"""Keys of the partitions 0, 1, 2 and 3."""
HOUR = 3600


def unused(prefix: str = T) -> str:
    """Return a new name. Unlike keys, rate limits and the history remain after a scenario."""
    return prefix + secrets.token_hex(4)


def values(entries: Iterable[Entry[Any]]) -> list[Any]:
    return [entry.value for entry in entries]


def keys(entries: Iterable[Entry[Any]]) -> list[str]:
    return [entry.key for entry in entries]


def present[R](result: R | None) -> R:
    assert result is not None
    return result


async def value_of(kv: KV | Transaction, key: str) -> Any:
    entry = await kv.get(key)
    return None if entry is None else entry.value


async def fill(kv: KV, prefix: str, numbers: Iterable[int]) -> int:
    """Write each number to the key `prefix` + number, and return the revision of the commit."""
    atomic = kv.atomic()
    for number in numbers:
        atomic.put(f"{prefix}{number}", number)
    return (await atomic.commit()).revision


async def until[R](read: Callable[[], Awaitable[R]], holds: Callable[[R], object] = bool) -> R:
    """Repeat a read until the condition holds for its result, and return that result."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not holds(result := await read()):
        assert time.monotonic() < deadline, result
        await sleep(0.002)
    return result


async def until_absent(kv: KV, key: str) -> None:
    await until(lambda: kv.get(key), lambda entry: entry is None)
