"""Measures the disk once a second, and reports the result to the peers and as problems."""

import asyncio
from collections.abc import Mapping
from pathlib import Path

from kvorum._base.platform.os_threads import WorkerThread
from kvorum_node.group.group import Group
from kvorum_node.group.sync_timer import Measurement
from kvorum_node.health.diagnosis import HANG_SECONDS, Check, Diagnosis
from kvorum_node.health.probe import begin_probe
from kvorum_node.health.transfers import LeadershipTransfers
from kvorum_node.namespaces.reports import REPORT_SECONDS, Reports
from kvorum_node.problems import Problems
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, node_name
from kvorumpb.v1.namespace_pb2 import DiskReport


class DiskMonitor:
    def __init__(
        self,
        groups: Mapping[GroupId, Group],
        reports: Reports,
        problems: Problems,
        *,
        directory: Path | None,
    ) -> None:
        """The caller keeps `groups` up to date with the groups of this node.

        Args:
            directory: the place for the file of a probe; None if the node does not use fsync.
        """
        self._groups = groups
        self._node = groups[DEFAULT_GROUP].raft.node
        self._reports = reports
        self._problems = problems
        self._directory = directory
        self._transfers = LeadershipTransfers(groups, reports)
        self._diagnosis = Diagnosis()
        self._check: Check | None = None
        """None until `run`, which an embedded store never calls."""
        self._thread = WorkerThread("kvorum-disk-probe")
        self._probe: asyncio.Future[Measurement | None] | None = None

    async def run(self) -> None:
        """Run until this task is cancelled."""
        reports, default = self._reports, self._groups[DEFAULT_GROUP]
        while True:
            check = self._check = Check()
            ticked_at = default.ticked_at
            await asyncio.sleep(REPORT_SECONDS)
            is_probing = self._probe is not None and not self._probe.done()
            check.probe = None if is_probing else self._next_probe(check)
            check.is_waiting = is_probing or default.ticked_at == ticked_at
            peers = [reports.current_disk(one) for one in reports.heard if one != self._node]
            self._diagnosis.add(check, peers)
            self._react()

    def close(self) -> None:
        """Stop the thread after the current probe."""
        self._thread.close()

    def on_damage(self, group: Group) -> bool:
        """React at once to a damaged state. Returns whether another node can serve its reads."""
        self._react()
        return not group.leads or bool(self._transfers.healthier_voters(group))

    def on_alarms_changed(self) -> None:
        """Tell the peers, and hand over the groups at once if this node has no room."""
        self._reports.announce_room()
        self._transfers.begin()

    def on_log_sync(self, sync: Measurement, written_bytes: int) -> None:
        if self._check is not None:
            self._check.log_syncs.append(sync)
            self._check.written_bytes += written_bytes

    def _next_probe(self, check: Check) -> Measurement | None:
        """Start a probe, and return the duration of the one that has ended.

        A node without probes uses a sync of its log instead.
        """
        if self._directory is None:
            return next(iter(check.log_syncs), None)
        ended = None if self._probe is None else self._probe.result()
        self._probe = begin_probe(self._directory, self._thread)
        return ended

    def _react(self) -> None:
        disk = self._diagnosis.report()
        disk.damaged_groups.extend(one.id for one in self._groups.values() if one.state.is_damaged)
        self._report_problems(disk)
        self._reports.announce_disk(disk)
        self._transfers.begin()

    def _report_problems(self, disk: DiskReport) -> None:
        name = node_name(self._node)
        slow = (
            f"the disk of {name} has been much slower than that of another node: its slow fsyncs"
            f" have recently taken {max(disk.sync_seconds, disk.stall_seconds) * 1000:.0f} ms"
        )
        hung = f"the disk of {name} hangs: an fsync takes {HANG_SECONDS:g} s or longer"
        damaged = (
            f"{name} could not read a part of its data. Keep its data directory, which may have the"
            " only copy, and see docs/operations/troubleshooting.md#damaged-data"
        )
        for kind, is_present, message in (
            ("slow_disk", disk.is_slow and not disk.hangs, slow),
            ("hung_disk", disk.hangs, hung),
            ("damaged_data", bool(disk.damaged_groups), damaged),
        ):
            self._problems.set(kind, {self._node: message} if is_present else {})
