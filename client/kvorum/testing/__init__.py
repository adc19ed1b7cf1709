"""Helps to test programs that use kvorum. `advance` moves the time of a store in memory.

This is also a plugin for pytest, which installing kvorum activates. It has these fixtures:

    kv               an empty store for each asyncio test, in any event loop
    sync_kv          an empty store for each test without an event loop
    kvorum_cluster   three real nodes on this machine, for the whole session (extra `node`)

The stores are in memory by default. With `pytest --kvorum-target=directory` they are on disk. With
`--kvorum-target=cluster` they are on `kvorum_cluster`, which is cleared before each test.
A test can therefore create namespaces with `kv.namespaces.create`, and need not drop them.
"""

from importlib.util import find_spec

from kvorum.testing._advance import advance
from kvorum.testing._cluster import RealCluster

if find_spec("pytest") is not None:
    from kvorum.testing._fixtures import *  # noqa: F403 - pytest finds them by their presence

__all__ = ["RealCluster", "advance"]
