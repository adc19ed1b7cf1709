"""Creates, lists and drops namespaces: separate stores in one cluster, directory or memory.

    await kv.namespaces.create("shop", quota=2 * 1024**3)
    shop = kv.namespace("shop")

The code is in calls/namespaces.py.
"""

from kvorum.blocking.generated.namespaces import SyncNamespaces
from kvorum.calls.namespace_info import (
    GroupInfo,
    NamespaceInfo,
    NodeInfo,
    Overview,
    ReplicaInfo,
    WaitingMoves,
)
from kvorum.calls.namespaces import Namespaces

__all__ = [
    "GroupInfo",
    "NamespaceInfo",
    "Namespaces",
    "NodeInfo",
    "Overview",
    "ReplicaInfo",
    "SyncNamespaces",
    "WaitingMoves",
]
