"""Keeps a node on a copied data directory away from the original cluster.

A copy has the identity of a member, and the addresses of the original nodes. It would send its
clients there, and speak for the member. The settings cannot reveal a copy, because an address has
many spellings, and may belong to a proxy. The node therefore probes where the addresses lead
(`Transport.probe`). Rules:

- A node does not start if another process answers as the same member.
- If its settings lack its stored address, a node serves nobody until a call to that address has
  arrived. Behind NAT, it may not reach itself. The call of a peer therefore counts too, and waiting
  nodes probe each other.
- The only member of a cluster has no peer to wait for. If it does not reach itself, it gives its
  clients the address from its settings.
"""

import asyncio
import logging
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvorum.errors import DataDirectoryMismatch
from kvorum_node.config import NodeConfig
from kvorum_node.node import Node
from kvorum_node.raft.types import NodeId

_PAUSE_SECONDS: Final = 1.0

logger = logging.getLogger("kvorum.node")


class CopyGuard:
    """Checks, before a node starts, that its data directory is not a copy."""

    def __init__(self, node: Node, config: NodeConfig) -> None:
        self._node = node
        self._config = config
        self._members = node.replica.group.raft.configuration.addresses
        self._stored = self._members.get(node.id, "")
        self._advice = (
            f"To use a copy as a separate cluster, run `kvorum recover --data-dir {config.data_dir}"
            f" --force-new-cluster --advertise {config.address or 'HOST:PORT'}`. If only this node"
            " has moved, replace it with a new member. If all members have moved, stop them and run"
            " `kvorum member set-address`: docs/operations/members.md"
        )

    async def check(self) -> None:
        """Look for signs that the data directory is a copy, before the ports open.

        Raises `DataDirectoryMismatch` if another process answers as this member. If the settings
        lack the stored address, the node refuses calls until `wait` has returned.
        """
        node, config = self._node, self._config
        if not self._stored:  # The node is joining.
            return
        if config.address not in (self._stored, ""):
            logger.warning(
                "the settings of %s contain the address %s, but the other members use %s",
                node,
                config.address,
                self._stored,
            )
        if self._stored not in (config.address, config.listen):
            node.inbound.refusal = (
                f"{node} waits until its address {self._stored} leads to this process, because its"
                " data directory may be a copy"
            )
        elif node.replica.group.raft.term:  # The directory is not new.
            await self._probe()

    async def wait(self, report: Callable[[str], None]) -> None:
        """Return when the node may start. Requires open ports. Raises DataDirectoryMismatch."""
        inbound = self._node.inbound
        if not inbound.refusal:
            return
        report(inbound.refusal)
        await self._probe()
        if not inbound.was_reached.is_set():
            if len(self._members) == 1:
                self._replace_address()
            else:
                await self._wait_for_call()
        inbound.refusal = ""

    async def _wait_for_call(self) -> None:
        inbound = self._node.inbound
        logger.warning("%s. %s", inbound.refusal, self._advice)
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_PAUSE_SECONDS):
                    await inbound.was_reached.wait()
                return
            await self._probe()

    def _replace_address(self) -> None:
        port = self._config.listen.rpartition(":")[2]
        address = self._config.address or f"{socket.gethostname()}:{port}"
        self._node.replica.group.members.sole_address = address
        logger.warning(
            "%s does not reach itself at %s, and gives its clients the address %s. Correct the"
            " setting advertise, or run `kvorum member set-address`",
            self._node,
            self._stored,
            address,
        )

    async def _probe(self) -> None:
        async def ask_peer(peer: NodeId) -> None:
            # The addresses differ if `set-address` has changed only that of the copy.
            known = await self._node.probe(peer, self._members[peer])
            if known and known != self._stored:
                await look_at(known)

        async def look_at(address: str) -> None:
            is_own = address == self._config.listen  # Binding the port reveals another process.
            if not is_own and await self._node.probe(self._node.id, address) is not None:
                originals.append(address)

        originals: list[str] = []
        peers = self._members.keys() - {self._node.id}
        await asyncio.gather(look_at(self._stored), *map(ask_peer, peers))
        if originals:
            raise DataDirectoryMismatch(
                f"{self._config.data_dir} is a copy: {self._node} of this cluster already runs at"
                f" {originals[0]}. {self._advice}"
            )
