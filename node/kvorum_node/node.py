"""A node: the parts that a process has once, and a replica (replica.py) for each of its groups.

All groups share the log, the transport and the driver, and the limits for memory and disk.

The server makes a node available over gRPC. `embedded.py` runs one inside the process of its only
client. Both use the same log, state machine and durability.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress

from kvorum import limits
from kvorum._base.protocol.change_table import ChangeTable
from kvorum.errors import KvorumError, NamespaceNotFound, StorageError
from kvorum_node.access.audit import Audit
from kvorum_node.background import BackgroundTasks
from kvorum_node.budget import DEFAULT_BUDGET_BYTES
from kvorum_node.group.driver import LOG_MAX_ENTRIES, SNAPSHOT_BYTES_PER_SECOND, Driver
from kvorum_node.group.feature_level import Report
from kvorum_node.group.members import data_directory_lost, removed_from_cluster
from kvorum_node.group.sync_timer import Measurement
from kvorum_node.group.timing import Timing
from kvorum_node.health.monitor import DiskMonitor
from kvorum_node.listeners import Listeners
from kvorum_node.namespaces.announcer import Announcer
from kvorum_node.namespaces.balancer import Balancer
from kvorum_node.namespaces.gate import Gate
from kvorum_node.namespaces.hosting import Hosting
from kvorum_node.namespaces.mover import Mover
from kvorum_node.namespaces.nodes import PlacementSettings
from kvorum_node.namespaces.removal import Removal
from kvorum_node.namespaces.reports import Degradation, Reports
from kvorum_node.namespaces.restores import Restores
from kvorum_node.namespaces.router import Router
from kvorum_node.namespaces.store import NamespaceMapStore
from kvorum_node.peers.first_contacts import FirstContacts
from kvorum_node.peers.inbound import Inbound
from kvorum_node.peers.log_times import LogTimes
from kvorum_node.peers.security import PeerSecurity
from kvorum_node.peers.transport import Transport
from kvorum_node.prefetch.prefetcher import Prefetcher
from kvorum_node.problems import Problems
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, NodeId, node_name
from kvorum_node.replica import Environment, Replica, SharedParts
from kvorum_node.requests.admission import Admission
from kvorum_node.requests.space import Bounds, SpaceMonitor
from kvorum_node.stats import Stats
from kvorum_node.storage.checkpoint import Throttle
from kvorum_node.storage.data_directory import Storage
from kvorum_node.storage.engine import Engine
from kvorum_node.storage.file_budget import FileBudget
from kvorum_node.storage.memory_budget import MemoryBudget
from kvorumpb.v1.raft_pb2 import PeerNotice

logger = logging.getLogger("kvorum.node")


class Node:
    """One node, from `start` to `stop`. `wait_failed` reports a failure that stops it earlier."""

    def __init__(
        self,
        storage: Storage,
        addresses: Mapping[NodeId, str] | None,
        *,
        timing: Timing,
        log_max_bytes: int,
        log_max_entries: int = LOG_MAX_ENTRIES,
        verify_interval_seconds: float = 0.0,
        history_seconds: float = limits.DEFAULT_HISTORY_SECONDS,
        is_history_binding: bool = False,
        bounds: Bounds = Bounds(),  # noqa: B008 - it is frozen
        snapshot_rate_bytes: int = SNAPSHOT_BYTES_PER_SECOND,
        peer_port: int = 0,
        security: PeerSecurity | None = None,
        requires_credentials: bool = False,
        max_feature_level: int = 0,
        audit: Audit | None = None,
        placement: PlacementSettings = PlacementSettings(),  # noqa: B008 - it is frozen
        environment: Environment | None = None,
        message_bytes: int = DEFAULT_BUDGET_BYTES,
        may_prefetch: bool = False,
    ) -> None:
        """Create a node with an open storage.

        Args:
            addresses: the first members of a new cluster, which only a new data directory needs.
                None for a node that joins a cluster and receives the members from it.
            log_max_bytes, log_max_entries: see Driver.
            verify_interval_seconds: how often the members compare their states; 0 is never.
            history_seconds: how long old revisions remain readable.
            is_history_binding: whether the history stays even if writes must be refused.
            bounds: the limits for disk space.
            snapshot_rate_bytes: how fast the files of all snapshots and backups are sent.
            peer_port: the port on which every member listens for its peers; 0: that of its address.
            security: the TLS settings for connections to other nodes; None: no encryption.
            requires_credentials: enforce access control even if the cluster has not enabled it.
            max_feature_level: the leader does not raise the level above this; 0: no limit.
            audit: the audit log for calls on data, which the caller closes.
            message_bytes: the memory for calls, replies and events.
            may_prefetch: whether threads may read from the disk (prefetch/).

        Raises:
            StorageError: the log or the state is damaged.
        """
        self.storage = storage
        self.id, self.cluster_id = storage.identity.node_id, storage.identity.cluster_id
        self.stats, self.problems, self.inbound = Stats(), Problems(), Inbound()
        self.security = security
        self.is_secured = security is not None and not security.is_optional
        """Whether all connections use TLS, so that callers can send tokens."""
        self._history_seconds, self._is_history_binding = history_seconds, is_history_binding
        self._verify_interval_seconds = verify_interval_seconds
        report = Report.of_this_version(max_feature_level)
        self.log_times = LogTimes(lambda: self.driver.groups)
        self._transport = self._make_transport(peer_port, report)
        self._throttle = Throttle(snapshot_rate_bytes)
        self.space_monitor = self._make_space_monitor(bounds)
        self.driver = self._make_driver(timing, log_max_bytes, log_max_entries, bounds)
        self.admission = Admission(message_bytes)
        self._notices: dict[NodeId, PeerNotice] = {}
        self.change_table: ChangeTable | None = None
        """The owner of a shared directory sets it while it has guests."""
        self._shared = SharedParts(
            storage=storage,
            driver=self.driver,
            admission=self.admission,
            prefetcher=Prefetcher(message_bytes, self.stats) if may_prefetch else None,
            space_monitor=self.space_monitor,
            snapshot_throttle=self._throttle,
            notices=self._notices,
            stats=self.stats,
            audit=audit,
            timing=timing,
            environment=environment or Environment(),
            report=report,
            security=security,
            is_secured=self.is_secured,
            requires_credentials=requires_credentials,
            announce=self._announce,
        )
        self._open_groups(addresses, placement)
        self.first_contacts = FirstContacts(storage.known_peers, self.replica.group.raft)
        self._disk_monitor = DiskMonitor(
            self.driver.groups,
            self.reports,
            self.problems,
            directory=storage.path if storage.uses_fsync else None,
        )
        self.connection_files = FileBudget.current().connections(len(self.replicas) - 1)
        """How many of the open files may be connections."""
        memory = MemoryBudget(message_bytes=message_bytes)
        fitting = memory.connections(has_tls=security is not None)
        self.max_connections = min(self.connection_files, fitting)
        """How many connections of clients and peers the ports accept together."""

    def _open_groups(
        self, addresses: Mapping[NodeId, str] | None, placement: PlacementSettings
    ) -> None:
        self._quiet_interval = 0
        self._running: asyncio.Task[None] | None = None
        self._background = BackgroundTasks(str(self), fail=self.driver.fail)
        self.replicas: dict[GroupId, Replica] = {}
        """The open replicas, by their groups."""
        self.routes = Listeners()
        """Called when the leader of any group, the nodes, the namespace map or the rules change."""
        self.replica = self._add_replica(DEFAULT_GROUP, addresses)
        """The replica of DEFAULT_GROUP. The members of this group are the nodes of the cluster."""
        self._transport.set_members(self.replica.group.members.nodes_to_connect)
        self.namespace_map = NamespaceMapStore(self.replica.group, self.cluster_id)
        self.reports = Reports(
            self.id,
            self.driver.groups,
            self._transport.send_report,
            host=placement.host,
            zone=placement.zone,
            room=self.space_monitor.report,
            bulk=self.admission.bulk,
        )
        self.mover = Mover(self.id, self.driver.groups, self.namespace_map, self.reports)
        self._balancer = Balancer(
            self.namespace_map, self.reports, rebuild_after_seconds=placement.rebuild_after_seconds
        )
        self.removal = Removal(self.namespace_map, self.reports, self.replica.member_changes)
        self.namespace_map.changes.add(self._configure_replicas)
        self.namespace_map.changes.add(
            lambda: self.reports.keep_sizes(self.namespace_map.current.groups)
        )
        audit, authorizer = self._shared.audit, self.replica.authorizer
        self.gate = Gate(
            self.namespace_map, self.reports, authorizer, audit, is_secured=self.is_secured
        )
        self._hosting = Hosting(self.storage, self.namespace_map, self.driver, self)
        self.router = Router(
            self.replicas,
            self.namespace_map,
            self.reports,
            self.gate,
            audit,
            refusal=self._hosting.refusal,
        )
        self.announcer = Announcer(self.router, self.namespace_map, self.routes, self.storage)
        self.routes.add(self.router.end_stray_watches)
        self.gate.changes.add(self.routes.notify)
        self.namespace_map.changes.add(self.routes.notify)
        self.reports.changes.add(self.routes.notify)
        self.restores = Restores(
            self.storage,
            self.driver,
            self.space_monitor,
            namespace_map=self.namespace_map,
            reports=self.reports,
            hosting=self._hosting,
        )
        self._hosting.open_stored()

    def _add_replica(
        self,
        group: GroupId,
        addresses: Mapping[NodeId, str] | None = None,
        member: NodeId | None = None,
    ) -> Replica:
        replica = self.replicas[group] = Replica(
            group,
            addresses,
            self._shared,
            history_seconds=self._history_seconds,
            is_history_binding=self._is_history_binding,
            verify_interval_seconds=self._verify_interval_seconds,
            owner=self,
            member=member,
            default=self.replicas.get(DEFAULT_GROUP),
        )
        self.driver.add_group(replica.group)
        return replica

    def _configure_replicas(self, *only: Replica) -> None:
        view = self.namespace_map.current
        self.replica.join_heartbeats(has_other_groups=bool(view.groups))
        for replica in only or self.replicas.values():
            with suppress(NamespaceNotFound):  # it is deleted soon
                group = replica.group.id
                replica.configure(view.name_of(group), view.namespace_of(group))

    def _announce(
        self, group: GroupId, keys: Iterable[bytes] | None, revision: int, log_time_ms: int
    ) -> None:
        if self.change_table is not None:
            self.change_table.announce(group, keys, revision, log_time_ms)

    def _over_quota(self) -> list[Engine]:
        return [one.group.state.engine for one in self.replicas.values() if one.quota.refusal()]

    def _bytes_until_alarm(self) -> int | None:
        return self.space_monitor.bounds.bytes_until_alarm(self.space_monitor.space)

    def _complete_groups(self) -> list[GroupId]:
        """Return the groups whose replicas on this node have received all their data.

        A new member has applied the data of its group before it applies its own promotion.
        """
        return [
            group.id
            for group in self.driver.groups.values()
            if group.raft.node in group.raft.configuration.all_voters
            and group.machine.applied >= group.raft.log.configuration_index
        ]

    def _start_replica(self, replica: Replica) -> None:
        self._configure_replicas(replica)
        placed = self.namespace_map.current.groups.get(replica.group.id)
        is_preferred = placed is not None and placed.entry.preferred_leader == self.id
        replica.start(is_first_leader=is_preferred)

    # Methods of hosting.Host.

    def open_replica(self, group: GroupId, member: NodeId) -> None:
        replica = self._add_replica(group, member=member)
        replica.group.logger.namespace = self.namespace_map.current.name_of(group)
        if self._running is not None:
            self._start_replica(replica)
            self.driver.wake()
            self.routes.notify()

    async def close_replica(self, group: GroupId) -> None:
        replica = self.replicas.pop(group, None)
        if replica is not None:
            self.routes.notify()
            try:
                await self.driver.remove_group(replica.group)
            finally:
                await replica.stop()
            self.stats.close_group(group)
            self.reports.send_soon()

    # Methods of replica.Owner.

    def on_leadership_changed(self) -> None:
        self.reports.send_soon()
        self.routes.notify()

    def on_members_changed(self, replica: Replica) -> None:
        if replica is self.replica:
            self._transport.set_members(replica.group.members.nodes_to_connect)
            self._transport.forget_removed(self.has_removed)
        self.reports.send_soon()
        self.routes.notify()

    def on_documents_changed(self) -> None:
        self.gate.reload()
        self.namespace_map.reload()
        self.replica.group.raft.hurry_heartbeats()

    def on_damage(self, replica: Replica) -> bool:
        return self._disk_monitor.on_damage(replica.group)

    def _on_log_sync(self, sync: Measurement, written_bytes: int) -> None:
        self._disk_monitor.on_log_sync(sync, written_bytes)

    def degradation(self, member: NodeId, group: GroupId) -> Degradation:
        return self.reports.degradation(member, group)

    def load(self, member: NodeId) -> float:
        return self.reports.load(member)

    def spare_bytes(self, member: NodeId) -> int | None:
        return self.reports.spare_bytes(member)

    def _make_transport(self, peer_port: int, report: Report) -> Transport:
        return Transport(
            self.storage.identity,
            self.storage.known_peers,
            unreachable=self._unreachable,
            must_stop=self._must_stop,
            notice=self._notice,
            log_times=self.log_times,
            port=peer_port,
            stats=self.stats,
            security=self.security,
            report=report,
        )

    def _make_driver(
        self, timing: Timing, log_max_bytes: int, log_max_entries: int, bounds: Bounds
    ) -> Driver:
        return Driver(
            self.storage,
            send=self._transport.send,
            flush=self._transport.flush,
            on_sync=self._on_log_sync,
            on_tick=self._join_heartbeats,
            stream=self._transport.send_snapshot,
            tick_seconds=timing.tick_seconds,
            log_max_bytes=log_max_bytes,
            log_max_entries=log_max_entries,
            throttle=self._throttle,
            min_free_bytes=bounds.min_free_bytes,
            spare_bytes=self._bytes_until_alarm,
            finish_rewrite=self.space_monitor.finish_rewrite,
            stats=self.stats,
        )

    def _make_space_monitor(self, bounds: Bounds) -> SpaceMonitor:
        return SpaceMonitor(
            str(self),
            self.storage,
            bounds,
            changed=self._on_alarms_changed,
            over_quota=self._over_quota,
            complete=self._complete_groups,
            has_backup=lambda: bool(self._shared.exports),
            waste=lambda: sum(one.waste.size_bytes() for one in self.replicas.values()),
        )

    def _join_heartbeats(self, clock: int) -> None:
        """Send the held replies and the report together with the heartbeats of quiet groups."""
        interval = clock // self._shared.timing.quiet_ticks
        if interval != self._quiet_interval:
            self._quiet_interval = interval
            self.reports.join_heartbeats()
            asyncio.get_running_loop().call_soon(self._transport.flush_all)  # after the turn

    def __str__(self) -> str:
        return node_name(self.id)

    def start(self) -> None:
        """Take part in the groups. Requires a running event loop."""
        self._transport.start()
        self._running = asyncio.create_task(self.driver.run(), name=f"{self} driver")
        for replica in self.replicas.values():
            self._start_replica(replica)
        self._background.start(self._hosting.run(), "hosting")
        self._background.start(self.restores.run(), "restores")
        self._background.start(self.reports.run(), "reports")
        self._background.start(self.gate.run(), "gate")
        self._background.start(self.mover.run(), "mover")
        self._background.start(self._balancer.run(), "balancer")
        if not self.replica.group.is_embedded:
            self._background.start(self._disk_monitor.run(), "disk")
        if self.storage.path is not None:
            self._background.start(self.space_monitor.run(), "space")

    async def wait_failed(self) -> None:
        """Wait for the failure that stops the node, and raise it. Cancel this to stop waiting.

        Raises:
            StorageError: the disk has failed.
            StateCorrupt: the state differs from the majority's, or the log from the leader's.
            RemovedFromCluster: the node was removed.
            DataDirectoryLost: the peers know the node with another data directory.
        """
        assert self._running is not None  # noqa: S101 - a node that was not started has no end
        await asyncio.shield(self._running)

    async def stop(self) -> None:
        """Answer open calls, flush the state, and close everything.

        Raises:
            StorageError: the storage cannot be closed, although the node has not failed before.
        """
        await self._background.cancel()
        for replica in self.replicas.values():
            await replica.stop()
        self.driver.stop()
        failure: BaseException | None = None
        if self._running is not None:
            failure = (await asyncio.gather(self._running, return_exceptions=True))[0]
            if failure is None:
                try:
                    for replica in self.replicas.values():
                        replica.housekeeper.store_clock()
                        await self.driver.flush_state(replica.group)
                except StorageError as error:
                    logger.error("%s could not flush its state: %s", self, error)
        await self.router.close()
        await self._transport.stop()
        self.driver.close()
        if self._shared.prefetcher is not None:
            self._shared.prefetcher.close()
        self._disk_monitor.close()
        try:
            self.storage.close()
        except StorageError as error:
            if failure is None:
                raise
            logger.error("%s: %s", self, error)  # the failure that ended the node is the cause
        finally:
            self.space_monitor.close()

    def end_streams(self) -> None:
        """End the watches and snapshot exports of all groups."""
        for replica in self.replicas.values():
            replica.end_streams()

    def receive_notice(self, peer: NodeId, notice: PeerNotice) -> None:
        """Take the status that a peer has sent."""
        self._notices[peer] = notice
        self.reports.alarms[peer] = notice.alarms[0].message if notice.alarms else ""
        self._transport.receive_notice(peer, notice)
        if notice.log_time_ms:
            self.replica.group.follow_clock(peer, notice.log_time_ms)

    def admit(self, peer: NodeId, directory_id: str, *, knows_this_as: str) -> None:
        """Check the data directory of a peer, and store its ID durably at the first contact.

        Args:
            directory_id: the ID of the peer's directory.
            knows_this_as: the directory ID by which the peer knows this node; empty if unknown.

        Raises:
            RemovedFromCluster: the peer was removed.
            DataDirectoryLost: one of the two nodes has another directory than the other one knows.
                If it is this node, it stops.
            StorageError: the disk has failed, which stops this node.
        """
        if self.has_removed(peer):
            raise removed_from_cluster(peer)
        if knows_this_as not in ("", self.storage.identity.directory_id):
            lost = data_directory_lost(self.id)
            self.driver.fail(lost)
            raise lost
        known = self.storage.known_peers.directory_of(peer)
        if known not in ("", directory_id):
            raise data_directory_lost(peer)
        if not known:
            try:
                self.first_contacts.add(peer, directory_id)
            except StorageError as error:
                self.driver.fail(error)
                raise

    def has_removed(self, peer: NodeId) -> bool:
        """Whether the removal of the peer is committed."""
        return self.replica.group.raft.committed_configuration.has_removed(peer)

    def connect_to(self, peer: NodeId, address: str) -> None:
        """Open connections to a peer that was admitted, at the address that it has sent."""
        self._transport.connect_to(peer, address)

    async def probe(self, member: NodeId, address: str) -> str | None:
        """See `Transport.probe`."""
        return await self._transport.probe(member, address)

    def _notice(self) -> PeerNotice:
        group = self.replica.group
        log_time_ms = group.now_ms() if group.leads else 0
        return PeerNotice(alarms=self.space_monitor.alarms, log_time_ms=log_time_ms)

    def _on_alarms_changed(self) -> None:
        for alarm in self.space_monitor.alarms:
            logger.warning("%s. Writes are refused unless a majority has room", alarm.message)
        if not self.space_monitor.alarms:
            logger.info("%s has enough space again", self)
        self._disk_monitor.on_alarms_changed()

    @property
    def missing_members(self) -> Mapping[NodeId, str]:
        """The members without a connection to this node, with their addresses."""
        return self._transport.missing

    def _unreachable(self, node: NodeId) -> None:
        self.driver.report_unreachable(node)

    def _must_stop(self, why: KvorumError) -> None:
        self.driver.fail(why)
