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
- The only voter needs no vote, so it would serve even if its directory is an old copy from before
  the cluster has grown. It first asks the nodes at `join`, and its learners, whether its log lacks
  something. If none of them answers, it must start. raft/sole_voter.py then stops it later.
"""

import asyncio
import logging
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvorum._base.network.survey import Status
from kvorum.errors import DataDirectoryMismatch
from kvorum_node.bootstrap.resolving import resolve
from kvorum_node.config import NodeConfig, parse_name
from kvorum_node.node import Node
from kvorum_node.peers.client import PeerClient
from kvorum_node.raft.core import Raft
from kvorum_node.raft.types import NodeId
from kvorumpb.v1.cluster_pb2 import Member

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

        Raises `DataDirectoryMismatch` if another process answers as this member, or if the
        directory is outdated. If the settings lack the stored address, the node refuses calls until
        `wait` has returned.
        """
        node, config = self._node, self._config
        if not self._stored:  # The node is joining.
            return
        if node.replica.group.raft.configuration.all_voters == {node.id}:
            await self._refuse_outdated()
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

    async def _refuse_outdated(self) -> None:
        node, config = self._node, self._config
        others = {*config.join, *self._members.values()} - {self._stored, config.listen}
        if not (resolved := await resolve(sorted(others))):
            return
        if (security := config.peer_security) is not None:
            security.names = resolved
        async with PeerClient(resolved, security=security) as peers:
            survey = await peers.survey()
        for status in survey.answers.values():
            is_peer = status.cluster_id == node.cluster_id and status.name != str(node)
            if is_peer and knows_more(status, node.replica.group.raft):
                raise DataDirectoryMismatch(
                    f"{config.data_dir} is an old copy: {node} is the only voter according to its"
                    f" log, but {status.name} has a newer state of the cluster. Start the node with"
                    " its current directory. If that is lost, replace the node:"
                    " docs/operations/members.md#replace-a-node"
                )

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


def knows_more(status: Status, sole_voter: Raft) -> bool:
    """Whether a peer knows of a commit that the only voter would have had to store.

    The view of a removed member proves nothing, because it is older than the log.
    """
    voters = (parse_name(one.name) for one in status.members if one.kind == Member.VOTER)
    has_unknown_voter = any(voter > sole_voter.configuration.last_id for voter in voters)
    return has_unknown_voter or status.commit_index > sole_voter.log.last_index
