"""Counters that stay exact with concurrent writers and failures.

    counter:NAME                 the count, a JSON integer         `Counter(kv, NAME)`
    counter:NAME:OF              the count for one object          `Counter(kv, NAME, of=OF)`
    sharded_counter:NAME:SHARD   a part of the count               `ShardedCounter(kv, NAME)`

Rule of this file: the store performs each addition. No client reads a count to write it back.
"""

from collections.abc import Iterable
from datetime import datetime
from random import SystemRandom
from typing import Any, Final, Self

from kvorum import keys
from kvorum.atomic import Atomic, SyncAtomic
from kvorum.durations import Duration, ttl_to_milliseconds
from kvorum.entry import Entry
from kvorum.errors import InvalidArgument, NotAnInteger, OutOfBounds
from kvorum.kv import KV
from kvorum.model import Sum
from kvorum.patterns.shared.arguments import Id, check_id, check_type, check_writes
from kvorum.toolkit import (
    Deadline,
    check_amount,
    check_one_partition,
    check_partition_of_writes,
    check_store,
)
from kvorum.toolkit._transactions import ensure_ttl, ensure_ttl_after
from kvorum.transaction import SyncTransaction, Transaction

MAX_SHARDS: Final = 1_000
"""The maximum for one counter. All shards are read or deleted in one round trip."""


class Count(int):
    """The value of a counter: an int with the attribute `updated_at`."""

    updated_at: datetime | None
    """When the count was last changed, in log time. None if the counter does not exist."""

    def __new__(cls, value: int, updated_at: datetime | None) -> Self:
        self = super().__new__(cls, value)
        self.updated_at = updated_at
        return self

    def __getnewargs__(self) -> tuple[int, datetime | None]:  # type: ignore[override]  # copies keep `updated_at`
        return int(self), self.updated_at


Adding = Atomic | Transaction | SyncAtomic | SyncTransaction
"""The types of `kv.atomic()` and of an attempt of `kv.transaction()`."""


class Counter:
    """An integer of 64 bits to which many clients add.

    Guarantee: every acknowledged addition counts exactly once, even if it was retried after the
    loss of a connection or of the leader. Cost: one round trip for each method. `add` and `reset`
    write, `get` does not. Concurrent additions do not conflict: they share an entry of the log.

    `of` creates a separate counter for an object, such as the address of a page. An int or a UUID
    means the same as its text.

    `ttl` is the lifetime of the counter, in seconds or as a timedelta. It begins with the first
    addition, and later additions do not extend it. After the counter has expired, the next addition
    starts from 0. Use this for daily counts and quotas.

    If the counter exists without a TTL, an addition sets it with two more round trips, even if it
    is refused.
    """

    def __init__(
        self, kv: KV, name: str, *, of: Id | None = None, ttl: Duration | None = None
    ) -> None:
        self._kv = check_store(kv)
        self._key = keys.build("counter", keys.check_name(name, "a counter"))
        if of is not None:
            self._key = keys.below(self._key + keys.SEPARATOR, check_id("of", of))
        self._ttl, self._ttl_ms = ttl, ttl_to_milliseconds(ttl)

    @property
    def key(self) -> str:
        """The key of the count."""
        return self._key

    async def add(
        self,
        n: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        saturate: bool = False,
        timeout: float | None = None,
    ) -> Sum:
        """Add to the count. Return the new count.

        Raises `OutOfBounds` if the result would be outside of `min` and `max`, and
        `IntegerOverflow` if it would need more than 64 bits. Nothing is added then. With
        `saturate`, the count stops at the bound instead, and `applied` of the result is the amount
        that was added. A count outside of the bounds can move towards them.
        """
        deadline = Deadline.of(self._kv, timeout)
        try:
            total = await self._kv.add(
                self._key, n, min=min, max=max, saturate=saturate, ttl=self._ttl, timeout=timeout
            )
        except OutOfBounds as error:
            if self._ttl is not None and "has_ttl" not in error.metadata:
                await ensure_ttl(self._kv, self._key, self._ttl_ms, deadline)
            raise
        if self._ttl is not None and not total.has_ttl:
            await ensure_ttl(self._kv, self._key, self._ttl_ms, deadline)
        return total

    def add_to(
        self,
        transaction: Adding,
        n: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        saturate: bool = False,
    ) -> None:
        """Add as a part of a transaction: `kv.atomic()` or an attempt of `kv.transaction()`.

        The commit makes the addition, so this returns no sum and is not awaited. If the body needs
        the sum, read the count with `get_from` first. If the count would leave its bounds, the
        whole transaction fails.
        """
        check_partition_of_writes(self._kv, check_writes(transaction))
        transaction.add(self._key, n, min=min, max=max, saturate=saturate, ttl=self._ttl)
        if self._ttl is not None:
            ensure_ttl_after(transaction, self._key)

    async def get(self, *, timeout: float | None = None) -> Count:
        """Return the count with the time of its last change. An absent counter is 0."""
        return _count([await self._kv.get(self._key, type="json", timeout=timeout)])

    async def get_from(self, transaction: Transaction) -> Count:
        """Read the count in the body of `KV.transaction`, before `add_to`.

        If the count changes before the commit, the body runs again.
        """
        check_type("the transaction", transaction, Transaction, "from kv.transaction()")
        check_partition_of_writes(self._kv, transaction)
        return _count([await transaction.get(self._key, type="json")])

    async def reset(self, to: int = 0, *, timeout: float | None = None) -> Count:
        """Set the count. Return the previous one, which includes all earlier additions.

        If the counter has a `ttl`, it starts again.
        """
        put = self._kv.atomic().get(self._key, type="json")
        put.put(self._key, check_amount(to), ttl=self._ttl, type="json")
        return _count([(await put.commit(timeout=timeout)).results[0]])

    def __repr__(self) -> str:
        return f"<Counter {self._key}>"


class ShardedCounter:
    """A counter that is divided into shards. `add` changes a random shard, and `get` returns the
    sum.

    It is rarely needed, because concurrent additions to a `Counter` do not conflict. Use it if very
    frequent additions disturb other clients that check, read or watch the key of the counter.

    Guarantee: the same as for `Counter`. `get` returns the sum at one revision. `add` has no bounds
    and does not return the sum, because no shard knows the others. Cost: one round trip for each
    method. `add` and `reset` write. The number of `shards`, up to 1,000, can be changed at any
    time.
    """

    def __init__(self, kv: KV, name: str, *, shards: int = 16) -> None:
        self._kv = check_one_partition(kv, name, "the sharded counter")
        self._prefix = keys.prefix("sharded_counter", keys.check_name(name, "a counter"))
        if not _is_number(shards) or not 1 <= shards <= MAX_SHARDS:
            raise InvalidArgument(f"shards must be an int from 1 to {MAX_SHARDS:,}, not {shards!r}")
        self._shards = shards

    @property
    def prefix(self) -> str:
        """The common prefix of the keys of all shards."""
        return self._prefix

    async def add(self, n: int = 1, *, timeout: float | None = None) -> None:
        """Add to the count. Raise `IntegerOverflow` if the shard would need more than 64 bits."""
        await self._kv.add(self._any_shard(), n, timeout=timeout)

    def add_to(self, transaction: Adding, n: int = 1) -> None:
        """Add as a part of a transaction: `kv.atomic()` or an attempt of `kv.transaction()`.

        Call it once for each transaction, because a second addition could select the same shard.
        """
        check_partition_of_writes(self._kv, check_writes(transaction))
        transaction.add(self._any_shard(), n)

    async def get(self, *, timeout: float | None = None) -> Count:
        """Return the count at one revision, with the time of its last change."""
        return _count(
            await self._kv.list(self._prefix, limit=MAX_SHARDS, type="json", timeout=timeout)
        )

    async def get_from(self, transaction: Transaction) -> Count:
        """Read the count in the body of `KV.transaction`, like `Counter.get_from`."""
        check_type("the transaction", transaction, Transaction, "from kv.transaction()")
        check_partition_of_writes(self._kv, transaction)
        return _count(await transaction.list(self._prefix, limit=MAX_SHARDS, type="json"))

    async def reset(self, to: int = 0, *, timeout: float | None = None) -> Count:
        """Set the count. Return the previous one, which includes all earlier additions."""
        atomic = self._kv.atomic().list(self._prefix, limit=MAX_SHARDS, type="json")
        atomic.delete_range(self._prefix).put(self._shard(0), check_amount(to), type="json")
        return _count((await atomic.commit(timeout=timeout)).results[0])

    def __repr__(self) -> str:
        return f"<ShardedCounter {self._prefix} of {self._shards}>"

    def _any_shard(self) -> str:
        return self._shard(SystemRandom().randrange(self._shards))

    def _shard(self, number: int) -> str:
        return f"{self._prefix}{number:03}"


def _count(found: Iterable[Entry[Any] | None]) -> Count:
    parts = [entry for entry in found if entry is not None]
    for part in parts:
        if not _is_number(part.value):
            raise NotAnInteger(
                f"the counter {part.key!r} does not contain an integer", key=part.key
            )
    return Count(
        sum(part.value for part in parts),
        max((part.updated_at for part in parts), default=None),
    )


def _is_number(given: object) -> bool:
    return isinstance(given, int) and not isinstance(given, bool)
