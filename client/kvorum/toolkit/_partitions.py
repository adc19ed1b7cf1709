"""What a pattern needs on a partitioned namespace (docs/namespaces.md).

A pattern either places its keys so that each transaction stays in one partition, or it refuses the
namespace. Otherwise its calls would fail or succeed depending on the hashes of their keys.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from kvorum._base.protocol import namespaces
from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum._base.protocol.partitions import key_of_prefix
from kvorum._calls.atomic import Atomic
from kvorum._calls.transaction import Transaction
from kvorum.codecs import Key, encode_bound
from kvorum.entry import Entry
from kvorum.errors import CrossPartition, InvalidArgument
from kvorum.kv import KV
from kvorum.toolkit._eviction import evicts, known_evicts, needs_its_keys
from kvorum.toolkit._stores import check_store, unwrap
from kvorumpb.v1.kv_pb2 import Call, Reply


async def partition_count(kv: KV, timeout: float | None = None) -> int:
    """Return over how many partitions the store spreads its keys: 1 for an ordinary store.

    At most the first call for a store needs a round trip, and none in `default`.
    """
    return await kv._partition_count(timeout) or 1  # noqa: SLF001 - programs use `KV.partitions`


def known_partition_count(kv: KV) -> int | None:
    """Like `partition_count`, for any thread. None if it would need a round trip."""
    count = kv._backend.partition_count()  # noqa: SLF001 - as above
    return None if count is None else count or 1


def partition_of(key: Key, partitions: int) -> int:
    """Return the position in `KV.partitions` of the partition that has the key."""
    return 0 if partitions == 1 else namespaces.partition_of(encode_bound(key), partitions)


def has_hash_tag(prefix: Key) -> bool:
    """Whether the prefix has a `{tag}`, so that all keys with this prefix are in one partition."""
    return key_of_prefix(encode_bound(prefix)) is not None


def check_one_partition(kv: KV, name: object, what: str, *, allow_eviction: bool = False) -> KV:
    """Like `check_store`, for a pattern whose keys belong together.

    `name` is a part of all these keys. Unless it has a hash tag, each call of the result raises
    `CrossPartition` on a partitioned namespace. Without `allow_eviction`, each call raises
    `InvalidArgument` on a namespace that evicts. `what` is the kind of pattern: "the queue".
    """
    kv = check_store(kv)
    if kv.namespace_name == namespaces.DEFAULT or not isinstance(name, str):
        return kv
    checked = kv._linearizable(_PatternStore)  # noqa: SLF001 - only patterns need this
    checked.pattern, checked.allows_eviction = (name, what), allow_eviction
    return checked


def with_precondition(
    kv: KV, name: str, what: str, precondition: Callable[[float | None], Awaitable[None]]
) -> KV:
    """Like `check_one_partition`. Each call also awaits `precondition`, until that has returned."""
    checked = kv._linearizable(_PatternStore)  # noqa: SLF001 - only patterns need this
    checked.pattern, checked.allows_eviction = (name, what), False
    checked.precondition = precondition
    return checked


async def require_one_partition(kv: KV, name: str, what: str, timeout: float | None) -> None:
    """Raise `CrossPartition` if the store has several partitions and `name` has no hash tag."""
    if not has_hash_tag(name.encode(errors="replace")) and await partition_count(kv, timeout) > 1:
        raise _needs_one_partition(kv, name, what)


def check_partition_of_writes(kv: KV, writes: object) -> None:
    """Apply the check of `check_one_partition`, which has returned `kv`, to a transaction.

    An attempt of `KV.transaction` raises the error here, and an `Atomic` in its `commit`. A
    transaction of another namespace raises `InvalidArgument`, because the pattern would never find
    its writes.
    """
    writes = unwrap(writes)
    if isinstance(writes, Atomic | Transaction):
        other = writes._namespace if isinstance(writes, Atomic) else writes._attempt.namespace  # noqa: SLF001 - only patterns need this
        if other.partition("/")[0] != kv.namespace_name.partition("/")[0]:
            raise InvalidArgument(
                f"the pattern uses the namespace {kv.namespace_name!r}, but the transaction uses"
                f" {other!r}: create both from the same store"
            )
    if not isinstance(kv, _PatternStore):
        return
    if isinstance(writes, Transaction):
        kv.check_known(writes._attempt.partitions, bool(known_evicts(kv)))  # noqa: SLF001 - only patterns need this
    if isinstance(writes, Atomic) and kv.check not in (checks := writes._before_commit):  # noqa: SLF001 - as above
        writes._before_commit = (*checks, kv.check)  # noqa: SLF001 - as above


def _needs_one_partition(kv: KV, name: str, what: str) -> CrossPartition:
    return CrossPartition(
        f"{what} {name!r:.80} needs all its keys in one partition, and the namespace"
        f" {kv.namespace_name!r} has several: give its name a hash tag, as in"
        f" {'{' + name[:40] + '}'!r}, or use it with kv.partition(key)"
    )


class _PatternStore(KV):
    """A store whose calls raise an error if its namespace does not suit a pattern."""

    pattern: tuple[str, str]
    """The name of the pattern, and its kind."""
    allows_eviction: bool
    precondition: Callable[[float | None], Awaitable[None]] | None = None
    """It gets the timeout."""
    _is_suitable = False

    async def check(self, timeout: float | None) -> None:
        await require_one_partition(self, *self.pattern, timeout)
        if not self.allows_eviction and await evicts(self, timeout):
            raise needs_its_keys(self, *self.pattern)
        if self.precondition is not None:
            await self.precondition(timeout)
            self.precondition = None
        self._is_suitable = True

    def check_known(self, partitions: int, is_evicting: bool) -> None:
        if partitions > 1 and not has_hash_tag(self.pattern[0].encode(errors="replace")):
            raise _needs_one_partition(self, *self.pattern)
        if is_evicting and not self.allows_eviction:
            raise needs_its_keys(self, *self.pattern)

    async def partitions(self, *, timeout: float | None = None) -> Sequence[KV]:
        await self.check(timeout)
        return await super().partitions(timeout=timeout)

    def _get_at_once(self, *arguments: Any) -> Entry[Any] | Declined | None:
        return super()._get_at_once(*arguments) if self._is_suitable else DECLINED

    async def _send(self, call: Call, seconds: float, *, is_guarded: bool = True) -> Reply:
        await self.check(seconds)
        return await super()._send(call, seconds, is_guarded=is_guarded)
