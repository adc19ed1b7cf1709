"""Opens the store of a combination. This module is translated like the scenarios."""

import secrets
import time
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

import kvorum
from kvorum import KV, Conflict, limits
from kvorum._transport.cluster.blocking_sessions import START_SECONDS
from tests.conformance.combinations import Combination
from tests.conformance.helpers import SPREAD, until
from tests.conformance.with_tasks import IS_BLOCKING, open_store
from tools.support.port_forwards import unreachable

TIMEOUT_SECONDS = 30
NETWORKED = ("guest", "cluster", "follower")
WARMING_SECONDS = 2 * START_SECONDS
"""A blocking store takes its fastest route to a node only after it has made calls for a moment."""


@dataclass
class Store:
    combination: Combination
    target: str
    root: KV
    """The store that `open` has returned."""
    kv: KV
    """The store for the namespace of the combination."""
    resources: ExitStack


async def create(combination: Combination, target: str, **options: Any) -> Store:
    """Open the target, and create a new namespace unless the combination uses `default`."""
    name = "default" if combination.namespace == "default" else f"n{secrets.token_hex(4)}"
    with ExitStack() as resources, ExitStack() as first_owner:
        if combination.kind == "heir":
            first_owner.enter_context(kvorum.open_sync(target))
        root = kv = await open_store(target, timeout=TIMEOUT_SECONDS, **options)
        if name != "default":
            partitions = len(SPREAD) if combination.is_partitioned else 0
            await root.namespaces.create(name, partitions=partitions)
            kv = root.namespace(name)
        await kv.list(keys_only=True)  # An heir has used all its groups as a guest.
        first_owner.close()
        if combination.kind == "follower" and "," in target:
            nodes = (await root.namespaces.overview()).nodes
            leader = (await root.namespaces.get(name)).groups[-1].leader
            follower, *others = sorted(nodes, key=lambda node: node.name == leader)
            await root.close()
            resources.enter_context(unreachable([node.address for node in others], silently=False))
            target = f"kvorum://{follower.address}"
            root = await open_store(target, timeout=TIMEOUT_SECONDS, **options)
            kv = root if name == "default" else root.namespace(name)
        for key in SPREAD:
            await kv.get(key)
        warm_at = time.monotonic() + WARMING_SECONDS
        while IS_BLOCKING and combination.kind in NETWORKED and time.monotonic() < warm_at:
            for key in SPREAD:
                await kv.get(key)
        return Store(combination, target, root, kv, resources.pop_all())


async def clear(store: Store) -> None:
    """Delete all keys. The revisions and the history continue."""
    for partition in await store.kv.partitions():
        while await partition.list(limit=1, keys_only=True):
            await partition.delete_range(start="", limit=limits.MAX_RANGE_RECORDS)
        await until(partial(has_no_expired_records, partition))


async def has_no_expired_records(kv: KV) -> bool:
    """The store deletes them in the background, which would take a revision of a later scenario."""
    try:
        await kv.atomic().check_range(start="", unchanged_since=await kv.revision()).commit()
    except Conflict:
        return False
    return True


async def close(store: Store) -> None:
    """Close the store. Its namespace is dropped, because it would keep shared servers busy."""
    with store.resources:
        await store.root.close()
        name = store.kv.namespace_name
        if name != "default" and store.combination.kind in ("guest", "cluster", "follower"):
            async with open_store(store.target, timeout=TIMEOUT_SECONDS) as root:
                if name in [namespace.name for namespace in await root.namespaces.list()]:
                    await root.namespaces.drop(name)
