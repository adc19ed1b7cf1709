"""The metrics of each group, and of the namespace map. The rules of metrics.py apply.

A node has series for its own replicas, so their number does not grow with the cluster. The one
exception is a group without a leader: all of its nodes may be down, so every node reports it.

The label is `kvorum_namespace`, because Prometheus uses `namespace` for that of Kubernetes.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from kvorum._base.protocol import namespaces
from kvorum.errors import StorageError
from kvorum_node.node import Node
from kvorum_node.observability.transfers import transfers_of
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, NodeId, node_of

_LABELS: Final = ("kvorum_namespace", "partition")


class NamespaceCollector(Collector):
    def __init__(self, node: Node) -> None:
        self._node = node
        self._view = node.namespace_map.current
        self._replicas = {
            group: replica
            for group, replica in node.replicas.items()
            if group == DEFAULT_GROUP or group in self._view.groups
        }
        """Without those of a dropped namespace, which are about to be closed."""

    def collect(self) -> Iterator[Metric]:
        yield from self._leaders()
        yield from self._data()
        yield from self._cleanup()
        yield from self._verification()
        yield from self._calls()
        yield from self._placement()
        yield from self._transfers()
        yield GaugeMetricFamily(
            "kvorum_cluster_moves_paused",
            "1 while an operator has paused the moves of replicas and leaders.",
            self._view.message.moves_paused,
        )

    def _labels(self, group: GroupId) -> list[str]:
        if group == DEFAULT_GROUP:
            return [namespaces.DEFAULT, ""]
        namespace, partition, _ = self._view.groups[group]
        return [namespace.name, str(partition) if namespace.partitions else ""]

    def _leaders(self) -> Iterator[Metric]:
        known = _gauge(
            "has_leader",
            "1 if this node knows a leader of the group. Nodes without a replica only report 0.",
        )
        leads = _gauge("is_leader", "1 if this node leads the group.")
        changes = _counter(
            "leader_changes_seen",
            "Leader changes that this replica has seen, including the first leader.",
        )
        for group, replica in self._replicas.items():
            labels = self._labels(group)
            known.add_metric(labels, self._node.router.leader_of(group)[1] is not None)
            leads.add_metric(labels, replica.group.leads)
            changes.add_metric(labels, self._node.stats.groups[group].leader_changes)
        for group in self._view.groups.keys() - self._replicas.keys():
            if self._node.reports.leader_of(group) is None:
                known.add_metric(self._labels(group), 0)
        yield from (known, leads, changes)

    def _data(self) -> Iterator[Metric]:
        revision = _gauge("revision", "The newest revision of this replica.")
        size = _gauge("size_bytes", "The size of the data, as the leader has last reported it.")
        quota = _gauge(
            "quota_bytes",
            "The part of the namespace's quota that this group may use; 0 is no limit.",
        )
        evicted = _counter(
            "evicted_records",
            "Records that this replica has evicted as the leader. Only for namespaces that evict.",
        )
        for group, replica in self._replicas.items():
            labels, namespace = self._labels(group), self._view.namespace_of(group)
            revision.add_metric(labels, replica.group.machine.revision)
            quota.add_metric(labels, namespace.settings.quota_bytes // max(1, namespace.partitions))
            if (leading := self._node.reports.leader_of(group)) is not None:
                size.add_metric(labels, leading.report.size_bytes)
            if namespace.settings.evict:
                evicted.add_metric(labels, replica.group.evicted)
        yield from (revision, size, quota, evicted)

    def _cleanup(self) -> Iterator[Metric]:
        expiry = _gauge(
            "expiry_lag_seconds",
            "How far the deletion of expired records, rate limits and key leases is behind: the"
            " time since the oldest remaining one expired. Watches report expiries this late.",
        )
        compaction = _gauge(
            "compaction_lag_seconds",
            "How far history compaction is behind: the time for which the oldest change has been"
            " due for deletion. Up to about a minute is normal.",
        )
        history = _gauge(
            "history_seconds",
            "How far back the history goes: the age of its oldest change, or 0 without changes. The"
            " default history is shorter than an hour while its space is needed.",
        )
        for group, replica in self._replicas.items():
            labels = self._labels(group)
            with suppress(StorageError):  # The metrics must also describe damaged data.
                history.add_metric(labels, replica.housekeeper.history_seconds())
            expiry.add_metric(labels, replica.housekeeper.expiry_lag_seconds())
            compaction.add_metric(labels, replica.housekeeper.compaction_lag_seconds())
        yield from (expiry, compaction, history)

    def _verification(self) -> Iterator[Metric]:
        lag = _gauge(
            "verification_lag_seconds",
            "For how long a successful corruption check has been due. A check is due"
            " `verify_interval_seconds` after the last success, or the replica's first start.",
        )
        for group, replica in self._replicas.items():
            lag.add_metric(self._labels(group), replica.verifier.lag_seconds())
        yield lag

    def _calls(self) -> Iterator[Metric]:
        calls = _counter("calls", "Reads and writes that this replica has answered.", "kind")
        watches = _gauge("watches", "Watches of this replica.")
        for group, replica in self._replicas.items():
            labels, stats = self._labels(group), self._node.stats.groups[group]
            calls.add_metric([*labels, "read"], stats.reads.count)
            calls.add_metric([*labels, "write"], stats.writes.count)
            watches.add_metric(labels, replica.watches.count)
        yield from (calls, watches)

    def _placement(self) -> Iterator[Metric]:
        wanted = _gauge(
            "replicas_wanted",
            "The setting `replicas`, or the number of voting nodes if that is lower. Not for"
            " `default`.",
        )
        active = _gauge(
            "replicas_active",
            "Replicas that have the data, on nodes that are up. Not for `default`.",
        )
        moving = _gauge("replicas_moving", "Replicas that join or leave. Not for `default`.")
        nodes = len(self._node.replica.group.raft.configuration.voters)
        for group in self._replicas.keys() - {DEFAULT_GROUP}:
            labels, (namespace, _, entry) = self._labels(group), self._view.groups[group]
            holders = [node_of(NodeId(member)) for member in entry.active]
            wanted.add_metric(labels, min(namespace.settings.replicas, nodes))
            active.add_metric(labels, sum(map(self._node.reports.is_up, holders)))
            moving.add_metric(labels, len(entry.joining) + len(entry.leaving))
        yield from (wanted, active, moving)

    def _transfers(self) -> Iterator[Metric]:
        advancing = _gauge(
            "transfer_advancing",
            "1 if a member that is catching up has no obstacle, and has made progress in the last"
            " 30 s. Only at the leader.",
            "member",
        )
        blocked = _gauge(
            "transfer_obstacle",
            "1 for the cause that keeps a member from catching up. Only at the leader.",
            "member",
            "cause",
        )
        done, total, remaining = (
            _gauge(f"transfer_{name}", f"{text} Only at the leader.", "member", "phase")
            for name, text in (
                ("done_bytes", "The progress of a member in the current phase of its transfer."),
                ("size_bytes", "The total of the current phase of a transfer, if it is known."),
                ("remaining_seconds", "The estimated rest of the current phase of a transfer."),
            )
        )
        for group, replica in self._replicas.items():
            for one in transfers_of(replica.group, self._view.name_of(group)):
                labels = [*self._labels(group), one.member]
                advancing.add_metric(labels, one.advancing)
                if one.cause:
                    blocked.add_metric([*labels, one.cause], 1)
                if one.phase:
                    done.add_metric([*labels, one.phase], one.done_bytes)
                if one.total_bytes:
                    total.add_metric([*labels, one.phase], one.total_bytes)
                if one.HasField("remaining_seconds"):
                    remaining.add_metric([*labels, one.phase], one.remaining_seconds)
        yield from (advancing, blocked, done, total, remaining)


def _gauge(name: str, text: str, *labels: str) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"kvorum_namespace_{name}", text, labels=(*_LABELS, *labels))


def _counter(name: str, text: str, *labels: str) -> CounterMetricFamily:
    return CounterMetricFamily(f"kvorum_namespace_{name}", text, labels=(*_LABELS, *labels))
