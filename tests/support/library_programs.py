"""Runs the programs of tests/libraries, each in a process of its own.

A program finds its store in the variable `KVORUM_TARGET`, and must end by itself without an error.
"""

import os
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from textwrap import dedent

from tests.support import ports

_SECONDS = 100


@dataclass(frozen=True)
class Runner:
    """An interpreter, with the folder in which it finds its packages."""

    command: Sequence[str]
    file_name: str
    packages: Path
    target: str

    def __call__(self, *parts: str, **variables: str) -> list[str]:
        """Run the parts as one file, with further environment variables. Return its lines.

        The file is alone in the working directory of the program.
        """
        folder = Path(tempfile.mkdtemp(dir=self.packages))
        (folder / self.file_name).write_text("\n".join(map(dedent, parts)), "utf-8")
        ended = subprocess.run(
            [*self.command, self.file_name],
            cwd=folder,
            env=os.environ | ports.inherited() | {"KVORUM_TARGET": self.target} | variables,
            capture_output=True,
            text=True,
            timeout=_SECONDS,
            check=False,
        )
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout.splitlines()
