"""Lets empty nodes create their cluster themselves, with the setting `bootstrap_nodes`.

While an empty node finds no cluster (auto_join.py), it confirms to callers that it is empty. The
first node of `bootstrap_nodes`, the founder, collects these confirmations. It then creates a
cluster with itself as the only member (new_cluster.py), and the others join it as usual.

These rules prevent a second cluster:

1. Only the founder creates a cluster, and only nodes that name it as their founder count.
2. All expected nodes must confirm: those in `bootstrap_nodes`, those behind `join`, and the members
   of each cluster that this process has seen. A majority would not be enough, because the missing
   node could have the last copy of the data.
3. Silence and errors confirm nothing. Nodes with data lack the call.
4. A confirmation contains the address of its node, because an outdated DNS answer can lead to
   another node. The founder also calls itself, so that only one of two processes with its address
   continues.
5. A node stops confirming before it asks to join, and later confirms with a new random number. The
   founder needs the same numbers in two rounds, so all nodes were empty at one moment between the
   rounds. During a single round, data could move from a node that answers late to one that has
   answered early. After that moment, there is no cluster that a node could join.
6. The directory of the founder gets its identity last. After an earlier crash, no other node knows
   the cluster, so the founder deletes the unfinished files and begins again with rule 2.
7. Empty nodes cannot tell a new installation from the loss of all data. With `creation_permit`, the
   founder therefore creates an empty cluster only while this name resolves.

The nodes cannot notice a member that is neither in `bootstrap_nodes` nor behind `join`.
"""

import asyncio
import logging
import secrets
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final, Protocol

from kvorum._base.network.survey import Survey
from kvorum._base.protocol.snapshot_file import SnapshotFile
from kvorum.errors import KvorumError, StorageError
from kvorum_node.bootstrap import new_cluster
from kvorum_node.bootstrap.resolving import resolve
from kvorum_node.config import NodeConfig
from kvorum_node.peers.client import PeerClient
from kvorum_node.raft.types import NodeId
from kvorum_node.storage.data_directory import Identity, check_usable, discard_unfinished
from kvorumpb.v1.raft_pb2 import ConfirmEmptyResponse

_FIRST_MEMBER: Final = NodeId(1)

logger = logging.getLogger("kvorum.node")


class Port(Protocol):
    """The server with which this node confirms that it is empty."""

    async def open(self, confirmation: ConfirmEmptyResponse) -> None: ...
    async def close(self) -> None: ...


class _NotYet(Exception):
    """The cluster must not be created now. The message is the reason."""


class Founding:
    """The part of one empty node in the creation of a cluster."""

    def __init__(self, config: NodeConfig, port: Port, report: Callable[[str], None]) -> None:
        """`report` is called with the description of a step that can take long."""
        self._config = config
        self._port = port
        self._report = report
        self._founder = config.bootstrap_nodes[0]
        self._expected = set(config.bootstrap_nodes)
        self._confirmation: ConfirmEmptyResponse | None = None
        """The answer of this node. None while the port is closed."""

    async def step(self, survey: Survey) -> Identity | str | None:
        """Continue with the newest answers of the nodes at `join`.

        Returns the identity if this node has created the cluster, the reason to wait, or None if
        there is a cluster already.

        Raises:
            AddressInUse, CertificateInvalid: the port cannot be opened.
            SnapshotFileDamaged, InvalidArgument, StorageError: see new_cluster.restore.
        """
        if survey.answers:
            for status in survey.answers.values():
                self._expected.update(member.address for member in status.members)
            await self._stop_confirming()
            return None
        try:
            await self._start_confirming()
            self._require_founder()
            await self._require_permit()
            if await self._collect() != await self._collect():
                return "a node has restarted, or has found a cluster"
        except _NotYet as reason:
            return str(reason)
        await self._stop_confirming()
        return await self._create()

    async def _stop_confirming(self) -> None:
        self._confirmation = None
        await self._port.close()

    async def _start_confirming(self) -> None:
        if self._confirmation is not None:
            return
        config = self._config
        try:
            if config.address == self._founder:
                discard_unfinished(config.data_dir)
            check_usable(config.data_dir)  # unknown files may be the data of a damaged node
        except KvorumError as error:
            raise _NotYet(error) from error
        self._confirmation = ConfirmEmptyResponse(
            address=config.address, founder=self._founder, period=secrets.randbits(64)
        )
        await self._port.open(self._confirmation)

    def _require_founder(self) -> None:
        """Raise _NotYet unless this node is the founder, and has its backup."""
        address, snapshot = self._config.address, self._config.bootstrap_snapshot
        if address != self._founder:
            raise _NotYet(
                f"no cluster answers. Only {self._founder} can create one, and its log says what it"
                f" waits for. This node is {address}"
            )
        if snapshot:
            try:
                Path(snapshot).stat()
            except OSError as error:
                raise _NotYet(_unreadable(snapshot, error)) from error

    async def _require_permit(self) -> None:
        """Raise _NotYet unless the cluster may begin without data."""
        permit = self._config.creation_permit
        if permit and not self._config.bootstrap_snapshot and not await resolve([f"{permit}:0"]):
            raise _NotYet(
                f"no cluster answers, and this node creates an empty one only while {permit}"
                " resolves, which it does during an installation. If all data is lost, restore a"
                " backup, or permit an empty cluster, with Helm by the value newCluster=true:"
                " docs/operations/kubernetes-runbooks.md#all-volumes-are-lost"
            )

    async def _collect(self) -> dict[str, int]:
        """Return the random number of each expected node. Raises _NotYet unless all confirm."""
        others: dict[str, str] = {}
        for name in sorted(set(self._config.join) - self._expected):
            if not (resolved := await resolve([name])):
                raise _NotYet(f"{name} cannot be resolved, so there may be unknown nodes")
            others |= resolved
        security = self._config.peer_security
        if security is not None:
            security.names = others
        addresses = sorted({*self._expected, *others})
        async with PeerClient(security=security) as peers:
            answers = await asyncio.gather(*(self._ask(peers, address) for address in addresses))
        outcomes = dict(zip(addresses, answers, strict=True))
        periods = {address: one for address, one in outcomes.items() if isinstance(one, int)}
        if problems := [f"{one} {why}" for one, why in outcomes.items() if one not in periods]:
            raise _NotYet(
                "no cluster answers. This node creates one when all nodes confirm that they are"
                f" empty, but {'; '.join(problems)}"
            )
        return periods

    async def _ask(self, peers: PeerClient, address: str) -> int | str:
        """Return the random number of the node, or why it does not count as empty."""
        try:
            answer = await peers.confirm_empty(address)
        except KvorumError as error:
            return f"has not confirmed it ({error})"
        if address in self._expected and answer.address != address:
            return f"leads to the node {answer.address}"
        if answer.founder != self._founder:
            return f"has bootstrap_nodes that begin with {answer.founder}"
        if answer.address == self._founder and answer != self._confirmation:
            return "is another process with the address of this node"
        return answer.period

    async def _create(self) -> Identity:
        """Write the directory in a thread, so that probes and signals are handled meanwhile."""
        snapshot = self._config.bootstrap_snapshot
        doing = "all nodes are empty, so this node creates the cluster"
        doing += f" from {snapshot}" if snapshot else ""
        logger.info("%s", doing)
        self._report(doing)
        cancelled = threading.Event()

        def stop_if_cancelled(_: int) -> None:
            if cancelled.is_set():
                raise asyncio.CancelledError

        try:
            founded = await asyncio.to_thread(_write, self._config, stop_if_cancelled)
        finally:
            cancelled.set()
        logger.info("this node has created the cluster %s", founded.identity.cluster_id)
        if founded.missing:
            logger.warning("%s lacks the namespaces %s", snapshot, ", ".join(founded.missing))
        if founded.rules.users:
            logger.warning(
                "users, roles and tokens are as in %s: revoke again what was revoked later",
                snapshot,
            )
        return founded.identity


def _write(config: NodeConfig, on_progress: Callable[[int], None]) -> new_cluster.Founded:
    snapshot, access_control = config.bootstrap_snapshot, config.bootstrap_access_control
    if not snapshot:
        return new_cluster.begin(
            config.data_dir,
            node=_FIRST_MEMBER,
            address=config.address,
            access_control=access_control,
        )
    try:
        with Path(snapshot).open("rb") as source:
            return new_cluster.restore(
                config.data_dir,
                SnapshotFile(source, snapshot),
                node=_FIRST_MEMBER,
                address=config.address,
                access_control=access_control,
                first_revision=config.bootstrap_first_revision,
                reset_clock=config.bootstrap_reset_clock,
                written=on_progress,
                checked=on_progress,
            )
    except OSError as error:
        raise StorageError(_unreadable(snapshot, error)) from error


def _unreadable(snapshot: str, error: OSError) -> str:
    return f"the cluster cannot be restored from {snapshot}: {error.strerror}"
