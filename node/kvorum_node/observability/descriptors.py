"""The open files of the process of a node. storage/file_budget.py divides their limit."""

import logging

import psutil

from kvorum import limits
from kvorum._base.platform import system
from kvorum_node.storage.file_budget import HOW_TO_RAISE, FileBudget

logger = logging.getLogger("kvorum.node")


def raise_limit() -> None:
    """Let the process open as many files as its hard limit allows."""
    try:
        system.raise_open_files_limit()
    except (OSError, ValueError) as error:
        logger.warning("cannot raise the limit on open files: %s", error)
    budget = FileBudget.current()
    if budget.replicas < limits.MAX_PARTITIONS:
        logger.warning(
            "this process may open only %d files, so it accepts %d connections and %d replicas: %s",
            budget.limit,
            budget.connections(0),
            budget.replicas,
            HOW_TO_RAISE,
        )


def open_files() -> int:
    """Return how many files the process has open. Connections count as files."""
    return system.count_open_files(psutil.Process())
