"""Measures the disk once a second, and reports the result to the peers and as problems.

A measurement is the duration of a probe, which syncs a small temporary file. The syncs of the log
depend on the load, so peers cannot compare them. They only count on a node without probes.

A wait is counted in checks. A process that was suspended therefore does not blame its disk.
"""

import asyncio
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from kvorum._platform.os_threads import WorkerThread
from kvorum_node.catalogue.reports import REPORT_SECONDS, Reports
from kvorum_node.group.group import Group
from kvorum_node.health.handover import Handover
from kvorum_node.health.probe import begin_probe
from kvorum_node.health.sync_times import Measurement, SyncTimes
from kvorum_node.problems import Problems
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, node_name
from kvorum_node.stats import Histogram
from kvorumpb.v1.namespace_pb2 import DiskReport

HANG_SECONDS: Final = 5.0
"""A disk hangs after a wait of this length, and until a sync takes less."""


class DiskMonitor:
    def __init__(
        self,
        groups: Mapping[GroupId, Group],
        reports: Reports,
        problems: Problems,
        *,
        syncs: Histogram,
        directory: Path | None,
    ) -> None:
        """The caller keeps `groups` up to date with the groups of this node.

        Args:
            syncs: the durations of the syncs of the log.
            directory: the place for the temporary file; None if the node does not use fsync.
        """
        self._groups = groups
        self._node = groups[DEFAULT_GROUP].raft.node
        self._reports = reports
        self._problems = problems
        self._syncs = syncs
        self._directory = directory
        self._handover = Handover(groups, reports)
        self._times = SyncTimes()
        self._thread = WorkerThread("kvorum-disk-probe")
        self._probe: asyncio.Future[Measurement | None] | None = None
        self._waited_seconds = 0.0
        """For how long the driver or the probe has been waiting, while no sync has ended."""
        self._hangs = False

    async def run(self) -> None:
        """Run until this task is cancelled."""
        syncs, default = self._syncs, self._groups[DEFAULT_GROUP]
        while True:
            count, total, ticked_at = syncs.count, syncs.total, default.ticked_at
            await asyncio.sleep(REPORT_SECONDS)
            logged = (syncs.total - total) / (syncs.count - count) if syncs.count > count else None
            is_probing = self._probe is not None and not self._probe.done()
            probed = None if is_probing else self._next_probe()
            if probed is not None:
                self._add(probed)
            elif logged is not None and self._directory is None:
                self._add(Measurement(logged, logged))
            if logged is None and (is_probing or default.ticked_at == ticked_at):
                self._waited_seconds += REPORT_SECONDS
                self._hangs |= self._waited_seconds >= HANG_SECONDS
            else:
                self._waited_seconds = 0.0
                self._hangs &= max(logged or 0.0, probed.at_most if probed else 0.0) >= HANG_SECONDS
            self._react()

    def close(self) -> None:
        """Stop the thread after the current probe."""
        self._thread.close()

    def on_damage(self, group: Group) -> bool:
        """React at once to a damaged state. Returns whether another node can serve its reads."""
        self._react()
        return not group.leads or bool(self._handover.healthier_voters(group))

    def _next_probe(self) -> Measurement | None:
        """Start a probe, and return the duration of the one that has ended."""
        ended = None if self._probe is None else self._probe.result()
        if self._directory is not None:
            self._probe = begin_probe(self._directory, self._thread)
        return ended

    def _add(self, measurement: Measurement) -> None:
        peers = [
            self._reports.sync_seconds(one) for one in self._reports.heard if one != self._node
        ]
        self._times.add(measurement, fastest_peer=min(peers, default=math.inf))

    def _react(self) -> None:
        seconds, waited = self._times.seconds, self._waited_seconds
        disk = DiskReport(
            sync_seconds=max(seconds or 0.0, waited) if waited else seconds,
            is_slow=self._times.is_slow,
            hangs=self._hangs,
            damaged_groups=[one.id for one in self._groups.values() if one.state.is_damaged],
        )
        self._report_problems(disk)
        self._reports.announce_disk(disk)
        self._handover.begin_transfers()

    def _report_problems(self, disk: DiskReport) -> None:
        name = node_name(self._node)
        slow = (
            f"the disk of {name} has been much slower than that of another node: an fsync now takes"
            f" {disk.sync_seconds * 1000:.0f} ms"
        )
        hung = f"the disk of {name} hangs: an fsync takes {HANG_SECONDS:g} s or longer"
        damaged = (
            f"{name} could not read a part of its data. Keep its data directory, which may have the"
            " only copy, and see docs/operations/replacing-a-node.md#damaged-data"
        )
        for kind, is_present, message in (
            ("slow_disk", disk.is_slow, slow),
            ("hung_disk", disk.hangs, hung),
            ("damaged_data", bool(disk.damaged_groups), damaged),
        ):
            self._problems.set(kind, {self._node: message} if is_present else {})
