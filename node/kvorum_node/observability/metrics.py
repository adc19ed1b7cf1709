"""The metrics of a node, in Prometheus' text format.

Rules:

- If etcd has a metric with the same name (`etcd` instead of `kvorum`), both mean the same.
- The descriptions are the documentation: `make docs` copies them to docs/reference/metrics.md.
- Counters begin at 0 when the process starts.
- Labels have few different values: methods of the server, gRPC codes, members, kinds of alarms.
- Metrics of Raft and of the store describe the default group. Those of calls, watches, the disk and
  the network include all groups. namespace_metrics.py has the metrics of each group.
- To collect a metric must be cheap: it only reads values that the node has anyway.
"""

from collections.abc import Iterable, Iterator
from itertools import accumulate

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import generate_latest
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from kvorum._base.version import installed_version
from kvorum.errors import Code
from kvorum_node.load import waited_seconds
from kvorum_node.node import Node
from kvorum_node.observability.namespace_metrics import NamespaceCollector
from kvorum_node.observability.security_status import NO_WARNINGS, SecurityStatus
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.types import DEFAULT_GROUP, node_name
from kvorum_node.stats import Calls, Histogram
from kvorumpb.v1.cluster_pb2 import Alarm


def render(node: Node | None, security: SecurityStatus = NO_WARNINGS) -> bytes:
    """Return all metrics of the node and its process. Call this on the event loop of the node."""
    return generate_latest(registry_of(node, security))


def registry_of(node: Node | None, security: SecurityStatus = NO_WARNINGS) -> CollectorRegistry:
    """Return a new registry that collects the metrics of the node and its process.

    While the process starts or waits for a cluster, there is no node. Then the registry has only
    the metrics of the process.
    """
    registry = CollectorRegistry()
    if node is not None:
        registry.register(_NodeCollector(node, security))
        registry.register(NamespaceCollector(node))
    ProcessCollector(registry=registry)
    return registry


class _NodeCollector(Collector):
    def __init__(self, node: Node, security: SecurityStatus) -> None:
        self._node = node
        self._security = security
        self._stats = node.stats

    def collect(self) -> Iterator[Metric]:
        yield from self._server()
        yield self._problems()
        yield from self._positions()
        yield from self._proposals()
        yield from self._disk()
        yield from self._space()
        yield from self._store()
        yield from self._watches()
        yield from self._calls()
        yield from self._rpcs()
        yield from self._peers()
        yield from self._snapshots()
        yield from self._admission()

    def _server(self) -> Iterator[Metric]:
        raft = self._node.replica.group.raft
        version = _gauge(
            "server_version", "1 for the version of the node.", labels=["server_version"]
        )
        version.add_metric([installed_version()], 1)
        yield version
        name = _gauge("server_member", "1 for the name of this node.", labels=["member"])
        name.add_metric([str(self._node)], 1)
        yield name
        yield _gauge("server_has_leader", "1 if this node knows a leader.", raft.leader is not None)
        leads = isinstance(raft.role, Leader)
        yield _gauge("server_is_leader", "1 if this node leads.", leads)
        learns = self._node.id not in raft.configuration.all_voters
        yield _gauge("server_is_learner", "1 if this node has no vote.", learns)
        yield _counter(
            "server_leader_changes_seen",
            "Changes of the leader that this node has seen, including the first leader.",
            self._stats.groups[DEFAULT_GROUP].leader_changes,
        )
        yield _gauge(
            "server_load_ratio",
            "How busy the node is, from 0 to 1. It is 1 if the event loop always runs or waits for"
            " reads from the disk, or if the process uses up its cores or its CPU limit.",
            self._node.load(self._node.id),
        )
        yield _counter(
            "server_cpu_wait_seconds",
            "The time in which the event loop had work, but got no core. Only Linux reports it.",
            waited_seconds(),
        )
        yield _gauge(
            "server_max_connections",
            "The maximum number of connections of clients and peers.",
            self._node.max_connections,
        )
        warnings = _gauge(
            "security_warnings",
            "1 for each current problem: plaintext, no_access_control, no_tls (access control"
            " without TLS), certificate.",
            labels=["kind"],
        )
        for kind in self._security.warnings():
            warnings.add_metric([kind], 1)
        yield warnings
        yield _gauge(
            "certificate_expiry_timestamp_seconds",
            "The Unix time at which the certificate of the node or its CA expires. 0 without TLS.",
            self._security.certificate_expiry(),
        )
        voters = len(raft.configuration.all_voters)
        yield _gauge("raft_voters", "Voting members that this node knows.", voters)

    def _problems(self) -> Metric:
        problems = _gauge(
            "server_problems",
            "1 for each current problem that this node has found on a member, such as slow_disk.",
            labels=["kind", "member"],
        )
        for problem in self._node.problems:
            problems.add_metric([problem.kind, problem.node], 1)
        return problems

    def _positions(self) -> Iterator[Metric]:
        group = self._node.replica.group
        raft, machine = group.raft, group.machine
        yield _gauge("raft_term", "The current term of this node.", raft.term)
        yield _gauge("raft_first_index", "The first entry in the log.", raft.log.first_index)
        yield _gauge("raft_last_index", "The last entry in the log.", raft.log.last_index)
        yield _gauge(
            "raft_commit_index", "The last entry that is known to be committed.", raft.log.committed
        )
        yield _gauge("raft_applied_index", "The last entry applied to the state.", machine.applied)
        matches = _gauge(
            "raft_match_index",
            "The last entry that is known to be on the disk of a peer. Only at the leader.",
            labels=["peer"],
        )
        active = _gauge(
            "network_active_peers",
            "1 if a peer has responded within two election timeouts. Only at the leader.",
            labels=["peer"],
        )
        stalled = _gauge(
            "network_stalled_peers",
            "1 if a peer answers, but has stored no entries for 30 s although it lags. Only at the"
            " leader.",
            labels=["peer"],
        )
        if isinstance(raft.role, Leader):
            for member, progress in raft.role.progress.items():
                stalled.add_metric([node_name(member)], float(member in group.stalled.members))
                matches.add_metric([node_name(member)], progress.match)
                active.add_metric([node_name(member)], float(progress.is_alive))
        yield matches
        yield active
        yield stalled

    def _proposals(self) -> Iterator[Metric]:
        stats, replica = self._stats, self._node.replica
        group = replica.group
        yield _counter(
            "server_proposals_committed",
            "Entries that were committed since the node started, including those in snapshots.",
            group.raft.log.committed - replica.committed_before,
        )
        yield _counter(
            "server_proposals_applied",
            "Entries that this node has applied, including those in snapshots.",
            group.machine.applied - replica.applied_before,
        )
        yield _gauge(
            "server_proposals_pending",
            "Entries that this node has proposed and not applied yet.",
            group.proposals_pending,
        )
        yield _counter(
            "server_proposals_failed",
            "Log entries that this node could not propose, or that it has proposed but has not seen"
            " applied, for example because it lost the leadership.",
            stats.proposals_failed,
        )
        yield _histogram(
            "server_proposal_commands",
            "Commands per entry that this node has proposed.",
            stats.commands_per_entry,
        )

    def _disk(self) -> Iterator[Metric]:
        stats = self._stats
        yield _histogram(
            "disk_wal_fsync_duration_seconds", "The duration of an fsync of the log.", stats.sync
        )
        yield _histogram(
            "disk_wal_fsync_entries",
            "Entries per fsync of the log.",
            stats.entries_per_sync,
        )
        yield _histogram(
            "disk_backend_commit_duration_seconds",
            "The duration of applying a batch of entries, including the write to the state engine.",
            stats.apply,
        )
        yield _histogram(
            "disk_backend_commit_entries",
            "Entries per applied batch.",
            stats.entries_per_apply,
        )

    def _space(self) -> Iterator[Metric]:
        space_monitor = self._node.space_monitor
        yield _gauge(
            "mvcc_db_total_size_in_bytes",
            "The size of the files of log and state, measured once a second.",
            space_monitor.space.store_bytes,
        )
        yield _gauge(
            "raft_log_bytes",
            "The size of the entries in the log.",
            self._node.replica.group.log.log_bytes(),
        )
        yield _gauge(
            "server_quota_backend_bytes",
            "The maximum size of log and state; 0 is no limit.",
            space_monitor.bounds.quota_bytes,
        )
        free = _gauge(
            "disk_free_bytes",
            "Free space in the file system of the data directory at the last check.",
            labels=[],
        )
        if space_monitor.space.free_bytes is not None:
            free.add_metric([], space_monitor.space.free_bytes)
        yield free
        yield _gauge(
            "disk_min_free_bytes",
            "The minimum free space in the file system. Below it, the node has an alarm.",
            space_monitor.bounds.min_free_bytes,
        )
        alarms = _gauge(
            "server_alarms",
            "1 while this node has the alarm (quota, low_space). The cluster refuses writes"
            " unless a majority of its nodes has none.",
            labels=["kind"],
        )
        raised = {alarm.kind for alarm in space_monitor.alarms}
        for kind in (Alarm.QUOTA, Alarm.LOW_SPACE):
            alarms.add_metric([Alarm.Kind.Name(kind).lower()], float(kind in raised))
        yield alarms

    def _store(self) -> Iterator[Metric]:
        machine = self._node.replica.group.machine
        yield _gauge(
            "cluster_feature_level",
            "The feature level of the cluster, which says which commands its log may contain.",
            machine.feature_level,
        )
        yield _gauge("debugging_mvcc_current_revision", "The newest revision.", machine.revision)
        yield _gauge(
            "debugging_mvcc_compact_revision",
            "The oldest revision that can be read; 0 before the first compaction.",
            machine.oldest_revision,
        )
        yield _gauge(
            "debugging_state_rows_estimate",
            "The estimated number of rows in the state: records, history and indexes. It is wrong"
            " after deletes, until RocksDB has compacted its files.",
            self._node.storage.state.estimate_rows(),
        )
        yield _gauge(
            "server_log_time_seconds",
            "The log time, which decides when records expire, since the Unix epoch.",
            self._node.replica.group.now_ms() / 1000,
        )
        yield _gauge(
            "server_clients",
            "Registered clients, whose writes are applied exactly once.",
            machine.client_count,
        )
        yield _counter(
            "server_records_expired",
            "Records that were deleted after they had expired. Every node counts all of them.",
            machine.swept,
        )

    def _watches(self) -> Iterator[Metric]:
        hubs, stats = [one.watches for one in self._node.replicas.values()], self._stats
        yield _gauge(
            "debugging_mvcc_watcher_total", "Watches of this node.", sum(hub.count for hub in hubs)
        )
        yield _gauge(
            "debugging_mvcc_watch_stream_total",
            "Streams with watches.",
            sum(hub.stream_count for hub in hubs),
        )
        yield _gauge(
            "debugging_mvcc_slow_watcher_total",
            "Watches that are reading older changes from the history.",
            sum(hub.behind_count for hub in hubs),
        )
        yield _counter(
            "server_watch_revisions_told",
            "Revisions that were sent to watches, counted for each watch.",
            stats.revisions_sent,
        )
        yield _counter(
            "server_watches_fallen_behind",
            "How often a watch had too many pending revisions, and had to read the history.",
            stats.watches_behind,
        )
        yield _counter(
            "server_watches_caught_up",
            "How often a watch that was reading the history reached the newest revision.",
            stats.watches_caught_up,
        )

    def _calls(self) -> Iterator[Metric]:
        handled = CounterMetricFamily(
            "kvorum_server_calls",
            "Answered reads and writes. Each call in a message of a session counts. A failed check"
            " has the code OK, and a redirection to the leader has UNAVAILABLE.",
            labels=["kind", "code"],
        )
        seconds = HistogramMetricFamily(
            "kvorum_server_call_duration_seconds",
            "The time from the arrival of a read or a write to its reply. If a message contains"
            " several reads, the time of the last reply counts. Calls that are rejected immediately"
            " do not count.",
            labels=["kind"],
        )
        kinds: dict[str, Calls] = {"read": self._stats.reads, "write": self._stats.writes}
        for kind, calls in kinds.items():
            handled.add_metric([kind, "OK"], calls.succeeded)
            for code, count in sorted(calls.errors.items()):
                handled.add_metric([kind, Code(code).name], count)
            _add(seconds, [kind], calls.seconds)
        yield handled
        yield seconds
        yield _counter(
            "server_read_index_requests",
            "ReadIndex requests that this node has sent to the leader to serve linearizable reads"
            " as a follower. One request covers all reads that are waiting.",
            self._stats.read_index_requests,
        )
        yield _counter(
            "server_follower_read_timeouts",
            "How often this follower has given up its waiting reads, because it lags or the leader"
            " has not answered. These reads then go to the leader.",
            self._stats.follower_read_timeouts,
        )
        yield _counter(
            "server_prefetched_rows",
            "Rows that threads have loaded into the cache, because the node was waiting for its"
            " disk. If it grows all the time, the working set does not fit in memory.",
            self._stats.prefetched_rows,
        )

    def _rpcs(self) -> Iterator[Metric]:
        labels = ["grpc_service", "grpc_method"]
        started = CounterMetricFamily(
            "kvorum_grpc_server_started", "Calls and streams that were started.", labels=labels
        )
        handled = CounterMetricFamily(
            "kvorum_grpc_server_handled",
            "Calls and streams that have ended, by their status code.",
            labels=[*labels, "grpc_code"],
        )
        seconds = HistogramMetricFamily(
            "kvorum_grpc_server_handling_seconds",
            "The duration of calls and streams.",
            labels=labels,
        )
        for key, rpc in sorted(self._stats.rpcs.items()):
            started.add_metric(key, rpc.started)
            for code, count in sorted(rpc.handled.items()):
                handled.add_metric([*key, code], count)
            _add(seconds, key, rpc.seconds)
        yield started
        yield handled
        yield seconds

    def _peers(self) -> Iterator[Metric]:
        """Only current members have metrics. Removed members are left out."""
        sent = CounterMetricFamily(
            "kvorum_network_peer_sent_bytes",
            "Bytes sent to a peer, including snapshots.",
            labels=["peer"],
        )
        received = CounterMetricFamily(
            "kvorum_network_peer_received_bytes", "Bytes received from a peer.", labels=["peer"]
        )
        failures = CounterMetricFamily(
            "kvorum_network_peer_sent_failures",
            "Messages to a peer that were dropped: no connection, or too many pending messages.",
            labels=["peer"],
        )
        round_trips = HistogramMetricFamily(
            "kvorum_network_peer_round_trip_time_seconds",
            "The network round-trip time to a peer, without the time that the peer needed.",
            labels=["peer"],
        )
        for member in sorted(self._node.replica.group.raft.configuration.members - {self._node.id}):
            peer, labels = self._stats.peers[member], [node_name(member)]
            sent.add_metric(labels, peer.sent_bytes)
            received.add_metric(labels, peer.received_bytes)
            failures.add_metric(labels, peer.sent_failures)
            _add(round_trips, labels, peer.round_trip)
        yield sent
        yield received
        yield failures
        yield round_trips

    def _snapshots(self) -> Iterator[Metric]:
        stats = self._stats
        counts = {
            "send_success": ("Snapshots sent to peers.", stats.snapshots_sent),
            "send_failures": ("Snapshots that could not be sent.", stats.snapshots_send_failures),
            "receive_success": ("Snapshots received.", stats.snapshots_received),
            "receive_failures": (
                "Snapshots that were incomplete, damaged or not needed.",
                stats.snapshots_receive_failures,
            ),
        }
        for name, (text, count) in counts.items():
            yield _counter(f"network_snapshot_{name}", text, count)

    def _admission(self) -> Iterator[Metric]:
        admission = self._node.admission
        labels = ["budget"]
        reserved = _gauge(
            "server_admission_reserved_bytes",
            "Reserved memory, by share: calls, arrivals, replies, events, watches.",
            labels=labels,
        )
        refusals = CounterMetricFamily(
            "kvorum_server_admission_refusals",
            "Messages and watches that were refused because their share was exhausted.",
            labels=labels,
        )
        for name in ("calls", "arrivals", "replies", "events", "watches"):
            budget = getattr(admission, name)
            reserved.add_metric([name], budget.reserved_bytes)
            refusals.add_metric([name], budget.refusals)
        yield reserved
        yield refusals


def _gauge(
    name: str, text: str, value: float | None = None, *, labels: list[str] | None = None
) -> GaugeMetricFamily:
    """Return a gauge with a value, or one with labels, to which values are added later."""
    return GaugeMetricFamily(f"kvorum_{name}", text, value=value, labels=labels)


def _counter(name: str, text: str, value: float) -> CounterMetricFamily:
    """Return a counter. In the output, `_total` is appended to its name."""
    return CounterMetricFamily(f"kvorum_{name}", text, value=value)


def _histogram(name: str, text: str, histogram: Histogram) -> HistogramMetricFamily:
    family = HistogramMetricFamily(f"kvorum_{name}", text, labels=[])
    _add(family, [], histogram)
    return family


def _add(family: HistogramMetricFamily, labels: Iterable[str], histogram: Histogram) -> None:
    """Add a histogram. In this format, a bucket also contains the counts of smaller buckets."""
    buckets = [
        (f"{bound:g}", float(count))
        for bound, count in zip(histogram.bounds, accumulate(histogram.counts), strict=True)
    ]
    buckets.append(("+Inf", float(histogram.count)))
    family.add_metric(list(labels), buckets=buckets, sum_value=histogram.total)
