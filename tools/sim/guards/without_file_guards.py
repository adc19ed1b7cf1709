"""The guards of snapshots that consist of files, and their replacements for mutants.py."""

from collections.abc import AsyncIterator
from typing import Final

from kvorum_node.group.group import Group
from kvorum_node.group.snapshots import received_files
from kvorum_node.group.snapshots.received_files import ReceivedFiles
from kvorum_node.group.snapshots.stream import Header
from kvorum_node.machine import Machine
from kvorum_node.storage.state_database import DatabaseId, StateDatabase
from tools.sim.world.databases import StateDisks

_stage: Final = ReceivedFiles.stage
_prepare: Final = ReceivedFiles._prepare


async def _skip(*_: object) -> None:
    pass


async def _prepare_without_a_sync(files: ReceivedFiles, group: Group, database: DatabaseId) -> None:
    files._databases.open(database).sync = lambda: None  # type: ignore[method-assign]  # once
    await _prepare(files, group, database)
    del files._databases.open(database).sync


async def _delete_the_old_one_at_once(
    files: ReceivedFiles, group: Group, header: Header, data: AsyncIterator[bytes]
) -> None:
    """This would save disk space. The open files remain usable until the process ends."""
    disks = files._databases
    assert isinstance(disks, StateDisks)
    disks._disks.pop(group.state.id, None)
    await _stage(files, group, header, data)


GUARDS: Final = (
    (
        "use-damaged-files",
        "received files are read once before they are used",
        received_files,
        "run_in_slices",
        _skip,
    ),
    (
        "keep-the-senders-rows",
        "received files lose the rows that belong to their sender",
        Machine,
        "forget_origin",
        lambda *_: None,
    ),
    (
        "stage-files-without-a-sync",
        "a received database is synced before the core hears of it",
        ReceivedFiles,
        "_prepare",
        _prepare_without_a_sync,
    ),
    (
        "reset-the-log-without-the-name",
        "the batch that resets the log names the new database",
        StateDatabase,
        "save_name",
        lambda *_: None,
    ),
    (
        "delete-the-old-database-early",
        "a database is deleted only after the log has named another one",
        ReceivedFiles,
        "stage",
        _delete_the_old_one_at_once,
    ),
)
"""The arguments of Mutant."""
