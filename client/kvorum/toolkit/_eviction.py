"""Tells a pattern whether its namespace evicts records (docs/namespaces.md).

In such a namespace, any record can disappear at any time. A pattern either treats this as a miss,
or it refuses the namespace.
"""

from kvorum.errors import InvalidArgument
from kvorum.kv import KV


async def evicts(kv: KV, timeout: float | None = None) -> bool:
    """Return whether the namespace of the store deletes records when it is near its quota.

    At most the first call for a store needs a round trip, and none in `default`. The answer for a
    store does not change.
    """
    known = known_evicts(kv)
    if known is None:
        return (await kv._backend.resolve(kv._seconds(timeout))).evicts  # noqa: SLF001 - programs use `NamespaceInfo.evict`
    return known


def known_evicts(kv: KV) -> bool | None:
    """Like `evicts`, for any thread. None if it would need a round trip."""
    return kv._backend.evicts()  # noqa: SLF001 - as above


def needs_its_keys(kv: KV, name: str, what: str) -> InvalidArgument:
    """Return the error of a pattern that needs its keys. `what` is its kind: "the lock"."""
    return InvalidArgument(
        f"{what} {name!r:.80} needs to keep its keys, and the namespace {kv.namespace_name!r} is a"
        " cache that evicts them: use a namespace that was created without `evict`"
    )
