"""Facts about the path of a call that its behavior does not show.

A test should observe results, errors, logs, and what the nodes receive. If it needs more, it uses a
function of this module, so that a change of the private attributes affects only this file.
"""

from typing import Any

import pytest

from kvorum import KV, SyncKV
from kvorum._transport.embedded.node_thread import ThreadedGroup
from kvorum._transport.session import batching
from kvorum.toolkit import unwrap
from kvorum_node.requests.dispatch import Dispatcher


def backend_of(kv: KV | SyncKV) -> Any:
    """The opened backend of a store, which is that of `default`."""
    return unwrap(kv)._backend.connection._resolver.root


def node_of(kv: KV | SyncKV) -> Any:
    """The node of a store in this process. It may run in another thread."""
    embedded = backend_of(kv)._node
    return (embedded._group if isinstance(embedded, ThreadedGroup) else embedded)._node


def groups_of(kv: KV | SyncKV) -> list[Any]:
    """The open backends of a cluster store, except for that of `default`."""
    return list(backend_of(kv)._connections.groups.values())


def watches_of(kv: KV) -> Any:
    """The `ClusterWatches` of `default`."""
    return backend_of(kv)._watches


def unanswered_calls(kv: KV | SyncKV) -> int:
    """The number of calls that the event loop of the store has accepted and not ended."""
    return len(backend_of(kv)._deadlines.calls)


def is_idle(kv: KV) -> bool:
    """Whether the store has no calls that are waiting, unsent or unanswered."""
    backend = backend_of(kv)
    return not (
        unanswered_calls(kv)
        or backend._writes._new
        or backend._writes._returned
        or backend._writes._renewals
        or backend._search._waiting
        or backend._retries._delayed
        or backend._retries.held_back
        or any(not session.is_idle for session in sessions_of(backend))
    )


def sessions_of(backend: Any) -> list[Any]:
    """The sessions of a backend to the leader, and those with which it looks for the leader."""
    return list(backend._search._sessions)


def leader_session(kv: KV) -> Any:
    """The session that leads to the leader, directly or through a relay. None if there is none."""
    return backend_of(kv)._search.leader


def hold_batches(monkeypatch: pytest.MonkeyPatch, seconds: float = 3600) -> None:
    """Let new calls wait this long for an answer to the last batch."""
    monkeypatch.setattr(batching, "MIN_WAIT_SECONDS", seconds)
    monkeypatch.setattr(batching, "MAX_WAIT_SECONDS", seconds)


def advise(kv: KV | SyncKV, address: str) -> None:
    """Let the store act as if a busy leader had named the node at this address.

    On a busy machine, the nodes give and renew their own advice, which must not take precedence.
    """
    advice = backend_of(kv).advice
    if address and advice.address() != address:
        advice._advised = ("", 0)
    advice.advise(address)


def follower_in_use(kv: KV | SyncKV) -> str:
    """The address of the advised follower if the store has a session to it, and else empty."""
    session = backend_of(kv)._followers.advised_session()
    return "" if session is None else session.address


def has_channels(backend: Any) -> bool:
    """Whether a backend has a gRPC channel for its calls, even one that is not connected."""
    return bool(backend._connections.calls._attempts)


def has_blocking_session(backend: Any) -> bool:
    return bool(backend._blocking._sessions)


def blocking_streams(kv: SyncKV) -> list[int]:
    """The number of blocking sessions on each connection of the store."""
    channels = backend_of(kv)._connections.blocking._channels
    return [channel.streams for channel in tuple(channels.values())]


def long_reads_of(dispatcher: Dispatcher) -> Any:
    """The `LongReads` of a dispatcher, with which a test can hold a list between two slices."""
    return dispatcher._reads._long_reads
