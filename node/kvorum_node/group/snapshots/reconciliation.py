"""Completes or discards an interrupted snapshot installation when a node starts.

Files need no such step, because the log names their database (storage/state_database.py). The rows
of a snapshot are installed in four steps (raft/effects.py, LogWrite). Step 2 decides:

    1  The snapshot is staged next to the current state, and synced.
    2  The log is reset to start after the snapshot, and synced.
    3  The node switches to the staged state.
    4  The state engine is synced, some time later.

If the log starts where the staged state ends, the node must therefore switch to the staged state.
Any other staged state is discarded. If neither state fits the log, the log or the state was lost.
"""

from kvorum.errors import StorageError
from kvorum_node.machine import Machine
from kvorum_node.storage.engine import REPLACE_NODE
from kvorum_node.storage.raft_log import RaftLogStore


def reconcile(log: RaftLogStore, machine: Machine) -> None:
    """Make the state of a group fit its log.

    Raises:
        StorageError: the log or the state was lost, completely or in part.
    """
    start = log.first_index() - 1
    if machine.applied < start and machine.staged == start:
        machine.install(machine.staged)
    if machine.applied > log.last_index():
        raise StorageError(
            f"the state has applied {machine.applied}, but the log ends at {log.last_index()}:"
            f" the log was lost. Do not start the node again; {REPLACE_NODE}"
        )
    if machine.applied < start:
        raise StorageError(
            f"the state has only applied {machine.applied}, but the log begins with"
            f" {log.first_index()}: the state was lost; {REPLACE_NODE}"
        )
    machine.discard_staged()
