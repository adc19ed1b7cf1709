"""Describes the followers that are catching up, for the status and the metrics.

Only the leader of a group knows them, so clients combine the answers of all nodes.
"""

import asyncio
from collections.abc import Iterator
from typing import Final

from kvorum_node.group.catch_up import Cause, Obstacle
from kvorum_node.group.group import Group
from kvorum_node.group.stalled_followers import STALLED_SECONDS
from kvorum_node.raft.types import node_name
from kvorumpb.v1.cluster_pb2 import TransferStatus

_SILENT: Final = Obstacle(
    Cause.FAILED, "it does not answer", "Start it, repair its connection, or replace it"
)


def transfers_of(group: Group, name: str) -> Iterator[TransferStatus]:
    """The followers that needed a snapshot or are stalled. `name` is the name of the group."""
    now = asyncio.get_running_loop().time()
    for member, progress in sorted(group.raft.followers.items()):
        catch_up, obstacle = group.catch_ups.followers.get(member), group.stalled.obstacle(member)
        if catch_up is None and obstacle is None:
            continue
        if not progress.is_alive:
            obstacle = _SILENT
        transfer = TransferStatus(namespace=name, member=node_name(member))
        if obstacle is not None:
            transfer.cause = obstacle.cause.value
            transfer.reason, transfer.remedy = obstacle.reason, obstacle.remedy
        if catch_up is not None:
            transfer.phase, transfer.total_bytes = catch_up.phase.value, catch_up.total_bytes
            transfer.done_bytes = min(
                catch_up.done_bytes, catch_up.total_bytes or catch_up.done_bytes
            )
            transfer.advancing = obstacle is None and catch_up.idle_seconds(now) < STALLED_SECONDS
            if transfer.advancing and (seconds := catch_up.remaining_seconds(now)) is not None:
                transfer.remaining_seconds = seconds
        yield transfer
