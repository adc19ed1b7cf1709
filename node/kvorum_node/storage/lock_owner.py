"""Describes the process that has a data directory open, for error messages."""

import os
from itertools import takewhile
from pathlib import Path

import psutil

from kvorum._base.platform import system
from kvorum_node.storage.sharing_folder import last_helper


def explain_owner(lock: Path, pid: str) -> str:
    """The end of an error message that begins with "is open in".

    Args:
        lock: the lock file.
        pid: its content. If the process runs in another container or on another machine, this may
            be the number of an unrelated process here.
    """
    if pid == str(os.getpid()):
        return (
            f"the process with pid {pid}, which is this one: use the store that is open already, or"
            " close it first"
        )
    if not system.CAN_SHARE_DIRECTORIES:
        return (
            f"the process with pid {pid}. On Windows, only one process can open a directory at a"
            " time. Stop that process first, or start a cluster with `kvorum cluster up`, and use"
            " its target in all processes"
        )
    if last_helper(lock.parent) is not None:
        return (
            f"the helper process with pid {pid}, which serves other programs. Stop those programs"
            " first, and the helper ends too"
        )
    return (
        f"the process with pid {pid}{_command(lock, pid)}. Stop that process first. If it is a"
        " node, give its address as the target instead: kvorum://host:port. Programs share a"
        " directory, except with exclusive=True or on a file system"
        " without Unix sockets"
    )


def _command(lock: Path, pid: str) -> str:
    """The command line of the process, in parentheses; empty if it does not have the file open."""
    try:
        process = psutil.Process(int(pid))
        if all(Path(file.path) != lock.resolve() for file in process.open_files()):
            return ""
        program, *arguments = process.cmdline() or [process.name()]
    except ValueError, psutil.Error, OSError:  # not visible here, or owned by another user
        return ""
    # Stop at the first option: options may contain secrets or program text.
    words = takewhile(lambda word: word == "-m" or not word.startswith("-"), arguments)
    return f" ({' '.join([Path(program).name, *words])})"
