"""Remembers revoked tasks in the store.

Celery only tells the running workers that a task is revoked, and they remember this for three
hours. But the task waits in the store, perhaps for months, and a later worker may take it.

    PREFIX:revoked:ID   the task is revoked
    PREFIX:eta:ID       the task has a distant `eta`. A revocation lasts as long as this key
"""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from itertools import batched
from typing import Any, Final

from celery.worker import state

from kvorum import keys, limits
from kvorum.integrations.celery.settings import Settings, call_timeout
from kvorum.kv import KV
from kvorum.patterns.sync import batch_get

_KEPT: Final = timedelta(days=1)
"""For how long a revocation is kept after it was made, or after the `eta` of its task."""
_DISTANT: Final = timedelta(hours=1)
_LONGEST: Final = timedelta(milliseconds=limits.MAX_TTL_MS)


def note_eta(settings: Settings, writing: Any, task: str, eta: datetime) -> None:
    """Add to the transaction that sends a task with an `eta`."""
    if (wait := eta - datetime.now(UTC)) > _DISTANT:
        writing.put(settings.key("eta", task), None, ttl=min(wait + _KEPT, _LONGEST), type="json")


def revoke(settings: Settings, tasks: Iterable[str]) -> None:
    store = settings.store
    for some in batched(tasks, limits.MAX_TRANSACTION_OPERATIONS, strict=False):
        distant = batch_get(store, [settings.key("eta", task) for task in some], type="json").found
        writing = store.atomic().use_headroom()
        for task in some:
            ttl = _KEPT
            if (eta := distant.get(settings.key("eta", task))) and eta.expires_at:
                ttl = max(ttl, eta.expires_at - datetime.now(UTC))
            writing.put(settings.key("revoked", task), None, ttl=ttl, type="json")
        writing.commit(timeout=call_timeout())


def load_revocations(settings: Settings) -> None:
    """Tell a worker that starts about the earlier revocations."""
    prefix = settings.key("revoked", "")
    entries = settings.store.scan(prefix, keys_only=True)
    state.merge_revoked([keys.unescape(entry.key.removeprefix(prefix)) for entry in entries])


async def is_revoked(settings: Settings, kv: KV, task: str) -> bool:
    return await kv.exists(settings.key("revoked", task))
