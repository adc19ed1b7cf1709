"""`kvorum status` for an embedded store.

The command does not open the store, so it can also show an owner that is stopped.
"""

import json
from pathlib import Path

from rich.markup import escape

from kvorum._programs.cli_base import console
from kvorum.errors import InvalidTarget
from kvorum_node.storage.data_directory import stored_identity, unusable
from kvorum_node.storage.directory_lock import is_open, last_pid
from kvorum_node.storage.sharing_folder import helper_log, last_helper


def show(directory: Path, *, as_json: bool) -> None:
    """Print which process owns the directory. Raises InvalidTarget, StorageError."""
    try:
        if stored_identity(directory) is None:
            raise InvalidTarget(f"{directory} does not contain a store: check the path")
        pid = last_pid(directory) if is_open(directory) else None
        log = str(helper_log(directory)) if helper_log(directory).exists() else None
    except OSError as error:
        raise unusable(directory, error) from error
    helper = None if pid is None else last_helper(directory)
    if as_json:
        owner = pid and {
            "pid": int(pid) if pid.isdecimal() else None,
            "is_helper": helper is not None,
            "version": helper and helper.version,
        }
        print(json.dumps({"directory": str(directory), "owner": owner, "log": log}, indent=2))
        return
    if helper is not None:
        lines = [f"owner: the helper process with pid {pid}, kvorum {helper.version}"]
    else:
        lines = [f"owner: the process with pid {pid}" if pid else "no process has the store open"]
    if log is not None:
        lines.append(f"log of the helper: {log}")
    console.out().print(escape("\n".join(lines)), soft_wrap=True)
