"""The effects that the core asks its host to carry out.

There are two kinds, so that nothing waits for an fsync on which it does not depend:

    ready() ──▶ Ready ──▶ send, apply, answer ──▶ advance()
    take_write() ──▶ LogWrite ──▶ write, fsync ──▶ synced(), send the promises

The host handles one Ready and one LogWrite at a time. During the fsync of a LogWrite, it may pass
input to the core and handle any number of Readys.
"""

from kvorum_node.raft.log import Snapshot
from kvorum_node.raft.messages import Message
from kvorum_node.raft.read_index import ReadState
from kvorum_node.raft.types import Entry, HardState, NodeId, immutable


@immutable
class Ready:
    """Effects that depend only on data that is already on disk."""

    messages: tuple[Message, ...]

    committed: tuple[Entry, ...]
    """Entries to apply, in order. They are on the disk of this member, because its state must not
    be ahead of its log after a crash."""

    reads: tuple[ReadState, ...]
    """Reads to answer when the state has reached their index."""

    snapshots_to: tuple[NodeId, ...]
    """Followers that need a snapshot of the state. The host decides when and how to send it. The
    core sends them no entries until the host calls `report_snapshot`, which it must do for each of
    them."""


@immutable
class LogWrite:
    """Data for one atomic write with an fsync, and the messages that depend on it."""

    hard_state: HardState
    """Replaces the stored hard state. A new commit index alone does not cause a write."""

    snapshot: Snapshot | None
    """Replaces the whole stored log and, after the fsync, the applied state. The state is the one
    that the host had received when it passed InstallSnapshot to `step`."""

    entries: tuple[Entry, ...]
    """Replace all stored entries from the index of the first one on."""

    promises: tuple[Message, ...]
    """Votes and acknowledgements. They must not leave before the fsync has finished, because a
    crash must not revoke them."""
