"""What patterns need to work in a transaction of their caller, or to stay out of it."""

from kvorum._base.threads.transaction_guard import delaying_body, open_bodies, unguarded_methods
from kvorum._calls import expiring_sums
from kvorum._calls.atomic import Atomic
from kvorum._calls.deadline import Deadline
from kvorum.codecs import encode_key
from kvorum.kv import KV
from kvorum.toolkit import unwrap

__all__ = [
    "ensure_ttl",
    "ensure_ttl_after",
    "open_bodies",
    "refuse_in_transaction",
    "unguarded_methods",
]


def refuse_in_transaction(kv: KV) -> None:
    """Refuse the body of a transaction as the caller, before other tasks make calls for it."""
    if open_bodies.get():
        delaying_body(kv._backend.scope)  # noqa: SLF001 - only patterns need this


async def ensure_ttl(kv: KV, key: str, ttl_ms: int, deadline: Deadline) -> None:
    """Let a key expire, unless it is absent or has a TTL. Errors of the store are ignored."""
    commit = kv._commit  # noqa: SLF001 - as above
    await expiring_sums.ensure_ttl(
        lambda call: commit(call, deadline.left()), encode_key(key), ttl_ms
    )


def ensure_ttl_after(writes: object, key: str) -> None:
    """Let the commit of a transaction call `ensure_ttl` with the TTL of its `add` for this key."""
    if isinstance(inner := unwrap(writes), Atomic):
        inner._expiring = (*inner._expiring, encode_key(key))  # noqa: SLF001 - as above
    else:
        inner._attempt.expiring.add(encode_key(key))  # noqa: SLF001 - as above
