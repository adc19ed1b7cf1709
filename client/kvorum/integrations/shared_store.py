"""One store for each target, shared by all threads and objects of a process.

Frameworks create backends in large numbers: Django creates a cache object for each thread, and
closes it after each request. A store for each of them would have its own connection and its own
thread. A web worker can be busy or suspended, so it lets a helper process own the data directory of
an embedded store.

    shared_store("kvorum://h1,h2,h3").get("key", timeout=5)

A forked process can go on using a shared store, like every store of `kvorum.open_sync`. Call
`shared_store` for each operation, because `close_shared_stores` ends the earlier results.
"""

import os
from functools import cache
from typing import Any, Final

import kvorum
from kvorum._base.security import TLS, TokenSource
from kvorum.durations import Duration
from kvorum.limits import DEFAULT_TIMEOUT_SECONDS
from kvorum.sync import SyncKV
from kvorum.toolkit import Mutex
from kvorum.toolkit._inner import Cluster, Directory, Memory, parse_target, split_namespace

DEFAULT_HISTORY_SECONDS: Final = 1
"""Caches and rate limits do not read old revisions, and overwrite the same keys all the time."""

type _Identity = tuple[object, ...]

_opening: Final = Mutex()
_stores: dict[_Identity, SyncKV] = {}


def shared_store(
    target: str | os.PathLike[str],
    *,
    tls: TLS | str | os.PathLike[str] | bool | None = None,
    token: TokenSource | None = None,
    history: Duration = DEFAULT_HISTORY_SECONDS,
    namespace: str | None = None,
    timeout: float = DEFAULT_TIMEOUT_SECONDS,
    circuit_breaker: bool = False,
) -> SyncKV:
    """Return the store of this process for the target, and open it if necessary.

    The arguments are those of `kvorum.open_sync`, and so are the errors. Clusters are shared by
    callers with the same `tls`, `token`, `timeout` and `circuit_breaker`. An embedded store has the
    `history` and the `timeout` of its first caller. The namespaces of a cluster or an embedded
    store share its connections and its thread.
    """
    identity = _identify(target, namespace, tls, token, timeout, circuit_breaker)  # type: ignore[arg-type]  # paths are hashable
    store = _stores.get(identity)
    if store is not None:
        return store
    place, name = split_namespace(parse_target(target), namespace)
    options: dict[str, Any] = {
        "tls": tls,
        "token": token,
        "history": history,
        "timeout": timeout,
        "circuit_breaker": circuit_breaker,
    }
    if name != "default" and not isinstance(place, Memory):
        whole = place.path if isinstance(place, Directory) else str(place)
        owner = shared_store(whole, **options)
        with _opening.held():
            # The owner may have been closed in the meantime. Its namespace must not be kept then.
            derived = owner.namespace(name)
            return _stores.setdefault(identity, derived) if owner in _stores.values() else derived
    with _opening.held():
        if identity not in _stores:
            _stores[identity] = kvorum.open_sync(target, namespace=name, helper=True, **options)
        return _stores[identity]


def is_same_store(one: str | os.PathLike[str], other: str | os.PathLike[str]) -> bool:
    """Whether two targets are spellings of the same store, whatever namespaces they name."""
    return identity_of(one)[:-1] == identity_of(other)[:-1]


def identity_of(target: str | os.PathLike[str], namespace: str | None = None) -> _Identity:
    """Return a value that is equal for all spellings of a store and its namespace."""
    return _identify(target, namespace)  # type: ignore[arg-type]  # paths are hashable


def without_namespace(target: str | os.PathLike[str]) -> str | os.PathLike[str]:
    """Return the target without the path that names a namespace of a cluster."""
    place = parse_target(target)
    return str(Cluster(place.addresses)) if isinstance(place, Cluster) else target


def close_shared_stores() -> None:
    """Close all shared stores of this process. The next call of `shared_store` opens a new one.

    Calls under way fail with `Closed`. A program that ends does not need this.
    """
    with _opening.held():
        while _stores:
            _stores.popitem()[1].close()


@cache
def _identify(target: str | os.PathLike[str], namespace: str | None, *options: object) -> _Identity:
    place, name = split_namespace(parse_target(target), namespace)
    match place:
        case Cluster(addresses):
            return Cluster, addresses, options, name
        case Directory(path):
            return Directory, os.path.realpath(path), name
        case memory:
            return memory, name
