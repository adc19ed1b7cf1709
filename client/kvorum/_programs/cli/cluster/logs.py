"""Prints the log files of local nodes."""

import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rich.markup import escape

from kvorum._programs.cli_base import console

if TYPE_CHECKING:
    from kvorum._programs.local_cluster.cluster import LocalCluster, LocalNode

FOLLOW_SECONDS: Final = 0.2


def print_logs(
    cluster: LocalCluster, nodes: Sequence[LocalNode], lines: int, *, follow: bool, label: bool
) -> None:
    """Print the last lines of each node. With `label`, each line begins with its node's name."""
    # Store the end of each file before the lines are printed. --follow can then repeat a line, but
    # never skips a line.
    ends = {node.name: node.log_file.stat().st_size for node in nodes if node.log_file.exists()}
    for node in nodes:
        _print_log_lines(node.name, cluster.log_tail(node.name, lines), label=label)
    while follow:
        time.sleep(FOLLOW_SECONDS)
        for node in nodes:
            new, ends[node.name] = _read_lines_from(node.log_file, ends.get(node.name, 0))
            _print_log_lines(node.name, new, label=label)


def _print_log_lines(name: str, lines: Sequence[str], *, label: bool) -> None:
    out = console.out()
    for line in lines:
        prefix = f"[cyan]{name}[/] " if label else ""
        out.print(f"{prefix}{escape(line)}", soft_wrap=True)


def _read_lines_from(path: Path, offset: int) -> tuple[list[str], int]:
    """Return the complete lines after the offset, and the offset of their end."""
    try:
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(offset if offset <= size else 0)
            start = file.tell()
            content = file.read()
    except FileNotFoundError:
        return [], 0
    whole = content[: content.rfind(b"\n") + 1]
    return whole.decode("utf-8", "replace").splitlines(), start + len(whole)
