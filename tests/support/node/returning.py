"""A node that returns to a snapshot of its volume while its clients keep running."""

import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import kvorum
from kvorum._programs.local_cluster.processes import free_ports
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.served import config_at, serving
from tools.support.port_forwards import Link


class ReturningNode:
    """Clients reach the node only through `link`."""

    def __init__(self, directory: Path, link: Link, running: AsyncExitStack) -> None:
        self.link, self.address = link, link.address
        self._direct = f"127.0.0.1:{link.target_port}"
        self._data, self._snapshot = directory / "n1", directory / "snapshot"
        self._config = config_at(
            self._data, link.target_port, advertise=link.address, cluster={"n1": link.address}
        )
        self._running = running

    async def start(self) -> None:
        await self._running.enter_async_context(serving(self._config))

    async def take_snapshot(self) -> None:
        await self._running.aclose()
        shutil.copytree(self._data, self._snapshot)
        await self.start()

    @asynccontextmanager
    async def at_snapshot(self) -> AsyncIterator[kvorum.KV]:
        """Return to the snapshot. Only the store of the block reaches the node until it ends."""
        await self.link.cut()
        await self._running.aclose()
        shutil.rmtree(self._data)
        self._snapshot.rename(self._data)
        await self.start()
        async with kvorum.open(self._direct, timeout=DEADLINE_SECONDS) as kv:
            yield kv
        self.link.heal()


@asynccontextmanager
async def returning_node(directory: Path) -> AsyncIterator[ReturningNode]:
    [port] = free_ports(1)
    async with Link(0, port) as link, AsyncExitStack() as running:
        node = ReturningNode(directory, link, running)
        await node.start()
        yield node
