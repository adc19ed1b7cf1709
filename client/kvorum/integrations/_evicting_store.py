"""The evicting namespace that a cache with the option `max_size` creates and uses.

The first call of each process creates the namespace, or gives it the size of the option. A process
without the permission for this uses the namespace as an administrator has created it. Caches that
share a namespace get the largest of their sizes, so that a small cache does not empty a large one.
"""

import os
from contextlib import suppress
from weakref import WeakKeyDictionary

from kvorum.errors import InvalidArgument, NamespaceExists, NamespaceNotFound, PermissionDenied
from kvorum.integrations.shared_store import identity_of
from kvorum.sync import SyncKV
from kvorum.toolkit._inner import stay_alone
from kvorum.units import parse_size

type Place = tuple[object, str]
"""Identifies the namespace of a cache. It is equal for caches that share a namespace."""

_sizes: dict[Place, set[int]] = {}

_stores: WeakKeyDictionary[SyncKV, dict[str, SyncKV]] = WeakKeyDictionary()
"""The evicting stores of each shared store, by the names of their caches."""

_prepared: WeakKeyDictionary[SyncKV, int] = WeakKeyDictionary()
"""The largest size that was requested for each store."""


def size_in_bytes(max_size: object) -> int:
    """Return the bytes of the option, which is a number or a text such as "1GiB"."""
    try:
        size = parse_size(max_size) if isinstance(max_size, str) else max_size
    except ValueError as error:
        raise InvalidArgument(f"max_size: {error}") from None
    if type(size) is not int or size <= 0:
        raise InvalidArgument(
            f'max_size must be a number of bytes or a size such as "1GiB", not {max_size!r:.80}'
        )
    return size


def place_of(target: str | os.PathLike[str], namespace: str | None, cache: str) -> Place:
    return identity_of(target, namespace), cache


def declare(place: Place, size: int) -> set[int]:
    """Note the size of a cache. The result has all sizes at the place, also later ones."""
    sizes = _sizes.setdefault(place, set())
    sizes.add(size)
    return sizes


def find(parent: SyncKV, cache: str) -> SyncKV:
    """Return the store for the cache with this name. Prepare it before a call.

    It uses a namespace of its own in the cluster or embedded store of `parent`.
    """
    stores = _stores.get(parent) or _stores.setdefault(parent, {})
    if (store := stores.get(cache)) is None:
        prefix = "" if parent.namespace_name == "default" else f"{parent.namespace_name}-"
        store = stores.setdefault(cache, parent.namespace(f"{prefix}{cache}-cache"))
    return store


def forget(parent: SyncKV, cache: str) -> None:
    """Forget the store of a cache whose namespace was dropped. The next call creates it again."""
    _stores.get(parent, {}).pop(cache, None)


def prepare(store: SyncKV, size: int, timeout: float) -> None:
    """Make sure that the namespace of the store exists and evicts. Only the first call has a cost.

    Raises `PermissionDenied` if it has to be created and that is not allowed, and `InvalidArgument`
    if a namespace that does not evict has its name.
    """
    if _prepared.get(store, 0) >= size:
        return
    stay_alone()  # Otherwise each function of `SyncKV.together` would prepare the store.
    name, namespaces = store.namespace_name, store.namespaces
    try:
        try:
            found = namespaces.get(name, timeout=timeout)
        except NamespaceNotFound:
            with suppress(NamespaceExists):  # Another worker was faster.
                namespaces.create(name, quota=size, evict=True, timeout=timeout)
            found = namespaces.get(name, timeout=timeout)
    except PermissionDenied as error:
        raise PermissionDenied(
            f"a cache with max_size needs the namespace {name!r}. An administrator has to run"
            f" `kvorum namespace create {name} --quota {size} --evict`, and allow this user to"
            f" read and write there: {error}"
        ) from None
    if not found.evict:
        raise InvalidArgument(
            f"a cache with max_size needs a namespace that evicts, but {name!r} keeps its keys:"
            " give the option `prefix` of the cache another value"
        )
    if found.quota != size:
        with suppress(PermissionDenied):
            namespaces.set(name, quota=size, timeout=timeout)
    _prepared[store] = size
