"""Lets an installed release write sample data, and packs it for releases/VERSION/.

    python -m tools.releases.stored_data VERSION    do this again for a release of commits.txt

releases/README.md lists the contents of the archive.
"""

import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Final

from tools.releases import history

ARCHIVE: Final = "data.tar.xz"
PROGRAM: Final = Path(__file__).with_name("sample_program.py")

NOT_STORED: Final = ("n?.log", "LOG", "LOG.old.*")
"""Logs for people, which name the paths of this machine."""


def install(package: Path, constraints: Path, environment: Path) -> Path:
    """Install sources or a wheel in a new environment, and return its interpreter."""
    subprocess.run([sys.executable, "-m", "venv", environment], check=True)
    python = environment / "bin/python"
    options = ("--quiet", "--no-compile", "--constraint", constraints)
    subprocess.run([python, "-m", "pip", "install", *options, f"{package}[node]"], check=True)
    return python


def write(python: Path, archive: Path) -> None:
    """Write the archive with the version of kvorum that this interpreter has."""
    foreign = ("KVORUM_", "PYTHON")
    variables = {name: value for name, value in os.environ.items() if not name.startswith(foreign)}
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        # A failed job stores its traceback, which would have the path of a file.
        program = PROGRAM.read_bytes()
        subprocess.run([python, "-P", "-"], input=program, cwd=folder, env=variables, check=True)
        with tarfile.open(archive, "w:xz") as packed:
            for path in sorted(folder.iterdir()):
                packed.add(path, path.name, filter=_anonymous)


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    if any(map(Path(member.name).match, NOT_STORED)) or not (member.isfile() or member.isdir()):
        return None
    member.uid, member.gid, member.uname, member.gname, member.mtime = 0, 0, "", "", 0
    return member


def main(version: str) -> None:
    with tempfile.TemporaryDirectory() as temporary:
        sources = history.extract(history.COMMITS[version], Path(temporary, "sources"))
        python = install(sources, sources / "constraints.txt", Path(temporary, "venv"))
        write(python, history.RELEASES / version / ARCHIVE)


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1] not in history.COMMITS:
        sys.exit(__doc__)
    main(sys.argv[1])
