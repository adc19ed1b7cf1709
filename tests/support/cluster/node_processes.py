"""Finds node processes, so that a test can check that it has ended all of them."""

from pathlib import Path

import psutil


def nodes_of(directory: Path) -> list[int]:
    """The process IDs of all processes whose command line contains a path below the directory."""
    return [
        process.pid
        for process in psutil.process_iter(["cmdline", "status"])
        if process.info["status"] != psutil.STATUS_ZOMBIE
        and any(str(directory) in part for part in process.info["cmdline"] or ())
    ]
