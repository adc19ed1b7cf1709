"""Describes what only a running product shows, for releases/behavior.txt.

    python -m tools.releases.behavior commands|integrations    print the lines of this part

observed_commands.py and observed_integrations.py explain the lines.
"""

import contextlib
import os
import subprocess
import sys
import tempfile
from importlib import import_module
from typing import Final

from tools.releases import history, promises

FILE: Final = history.RELEASES / "behavior.txt"
PARTS: Final = ("commands", "integrations")
"""Each part changes the state of its process, so each gets its own."""
TIMEOUT_SECONDS: Final = 500


def faults(found: set[str]) -> list[str]:
    """Compare the list with the lines that were observed."""
    lines = promises.read(FILE)
    steps = promises.upgrade_steps(history.ROOT)
    return promises.faults(lines, promises.missing(lines, found), steps)


def observed(python: str = sys.executable) -> set[str]:
    """The lines of the version that this interpreter imports. This takes about half a minute."""
    variables = {name: text for name, text in os.environ.items() if not name.startswith("KVORUM_")}
    lines: set[str] = set()
    for part in PARTS:
        command = [python, "-m", "tools.releases.behavior", part]
        output = subprocess.check_output(
            command, cwd=history.ROOT, env=variables, text=True, timeout=TIMEOUT_SECONDS
        )
        lines.update(output.splitlines())
    return lines


def main(part: str) -> None:
    module = import_module(f"tools.releases.observed_{part}")
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        lines = set(module.observe())
    print(*sorted(lines), sep="\n")


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1] not in PARTS:
        sys.exit(__doc__)
    main(sys.argv[1])
