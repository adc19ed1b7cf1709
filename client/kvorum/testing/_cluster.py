"""The cluster that the fixture `kvorum_cluster` returns."""

import asyncio
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import kvorum
from kvorum import SyncKV, limits

if TYPE_CHECKING:
    from kvorum._programs.local_cluster.cluster import LocalCluster


class RealCluster:
    """Three node processes with disks and sockets. The fixture `kvorum_cluster` returns it.

    Its methods block. In an asyncio test, call them with `asyncio.to_thread`.
    """

    def __init__(self, local: "LocalCluster") -> None:  # noqa: UP037 - for inspect.signature
        self._local = local

    @property
    def target(self) -> str:
        """The target for `kvorum.open`."""
        return self._local.target

    @property
    def nodes(self) -> tuple[str, ...]:
        """The names of the nodes."""
        return tuple(node.name for node in self._local.nodes)

    def leader(self) -> str:
        """Return the name of the leader."""
        return run_in_thread(self._local.leader())

    def kill(self, node: str) -> None:
        """End the process of the node with SIGKILL."""
        self._local.kill(node)

    def pause(self, node: str) -> None:
        """Suspend the process of the node with SIGSTOP."""
        self._local.pause(node)

    def resume(self, node: str) -> None:
        """Continue a node that was suspended."""
        self._local.resume(node)

    def restart(self, node: str) -> None:
        """Stop the node if it runs, and start it. Returns when the node accepts calls."""
        run_in_thread(self._local.restart(node))

    def clear(self) -> None:
        """Delete all keys and namespaces, and start the nodes that are not running."""
        for node in self.nodes:
            if self._local.state(node).value != "running":
                self.restart(node)
        with kvorum.open_sync(self.target) as kv:
            _reset_namespaces(kv)
            _empty(kv)


def _reset_namespaces(kv: SyncKV) -> None:
    overview = kv.namespaces.overview()
    for namespace in overview.namespaces:
        if namespace.name != "default":
            kv.namespaces.drop(namespace.name)
        elif namespace.history or namespace.quota:
            kv.namespaces.set("default", history=0, quota=0)
    if overview.moves_paused:
        kv.namespaces.resume_moves()


def _empty(kv: SyncKV) -> None:
    while kv.delete_range(start="", limit=limits.MAX_RANGE_RECORDS):
        pass


def run_in_thread[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run the coroutine in a thread, because an event loop can already run in this one."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, coroutine).result()
