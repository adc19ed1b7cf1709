"""The internal state of an open store: its connection to a cluster, and its unanswered calls."""

from typing import Any

from kvorum import KV, SyncKV
from kvorum._transport.embedded.node_thread import ThreadedGroup
from kvorum.toolkit import unwrap


def backend_of(kv: KV | SyncKV) -> Any:
    """The opened backend of a store, which is that of `default`."""
    return unwrap(kv)._backend.connection._resolver.root


def node_of(kv: KV | SyncKV) -> Any:
    """The node of a store in this process. It may run in another thread."""
    embedded = backend_of(kv)._node
    return (embedded._group if isinstance(embedded, ThreadedGroup) else embedded)._node


def is_idle(kv: KV) -> bool:
    """Whether the store has no calls that are waiting, unsent or unanswered."""
    backend = backend_of(kv)
    return not (
        backend._deadlines.calls
        or backend._numbering.waiting
        or backend._search._waiting
        or backend._retries._delayed
        or backend._retries.held_back
        or any(session.unsent or session.in_flight for session in backend._search._sessions)
    )
