"""The rules that let long transfers end, and the former rules as replacements for mutants.py."""

from collections.abc import Iterator
from typing import Final

from kvorum_node.group.catch_up import CatchUp, CatchUps, Phase
from kvorum_node.group.group import Group
from kvorum_node.group.snapshots.received_files import ReceivedFiles
from kvorum_node.group.stalled_followers import StalledFollowers
from kvorum_node.raft.types import Index, NodeId
from kvorum_node.storage.engine import Engine

_SNAPSHOT_SECONDS: Final = 600.0

_observe: Final = CatchUps.observe
_needs: Final = CatchUps.needs


def _stuck_after_ten_minutes(followers: StalledFollowers, node: NodeId) -> bool:
    catch_up = followers._catch_ups.followers.get(node)
    return catch_up is not None and catch_up.advanced_at - catch_up.began_at > _SNAPSHOT_SECONDS


def _read_silently(files: ReceivedFiles, group: Group, engine: Engine) -> Iterator[int]:
    del files, group
    return engine.check_files()


def _keep_only_the_overrun(catch_ups: CatchUps, now: float, state_bytes: int) -> None:
    del state_bytes
    _observe(catch_ups, now, 0)


def _needs_until_installed(catch_ups: CatchUps) -> list[tuple[NodeId, CatchUp, Index]]:
    return [need for need in _needs(catch_ups) if need[1].phase is not Phase.REPLAYING]


GUARDS: Final = (
    (
        "give-up-a-long-copy",
        "a move is not abandoned while its snapshot advances",
        StalledFollowers,
        "_is_stuck",
        _stuck_after_ten_minutes,
    ),
    (
        "give-up-a-long-reading",
        "reading the received files counts as progress",
        ReceivedFiles,
        "_read",
        _read_silently,
    ),
    (
        "cut-the-log-of-a-long-transfer",
        "the log after a snapshot is kept while it is smaller than the state",
        CatchUps,
        "observe",
        _keep_only_the_overrun,
    ),
    (
        "cut-the-log-during-the-replay",
        "the log is also kept while the follower catches up after its snapshot",
        CatchUps,
        "needs",
        _needs_until_installed,
    ),
)
"""The arguments of Mutant."""
