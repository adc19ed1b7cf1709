"""Reads for the `_at_once` methods of patterns, which blocking callers try first."""

from kvorum._base.protocol.declined import DECLINED
from kvorum._base.threads.together import is_in_together
from kvorum.codecs import BYTES
from kvorum.entry import Entry
from kvorum.kv import KV


def peek(kv: KV, key: str, timeout: float | None) -> Entry[bytes] | None:
    """Like a linearizable `KV.get`, but raise `KeyError` unless this process has the answer.

    Each call reads at its own revision.
    """
    if is_in_together():  # The first read of a miss has to join the batch.
        raise KeyError(key)
    entry = kv._get_at_once(key, None, BYTES, None, None, timeout)  # noqa: SLF001 - only patterns need this
    if entry is DECLINED:
        raise KeyError(key)
    return entry
