"""The releases of releases/commits.txt, and their sources."""

import shutil
import subprocess
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
RELEASES: Final = ROOT / "releases"

COMMITS: Final = dict(
    line.split()
    for line in (RELEASES / "commits.txt").read_text("utf-8").splitlines()
    if not line.startswith("#")
)
"""The commit of each version, from the oldest to the newest."""


def has_commit(commit: str) -> bool:
    """A shallow clone, or a copy without git, does not have earlier commits."""
    command = ["git", "cat-file", "-e", commit]
    return bool(shutil.which("git")) and not subprocess.call(
        command, cwd=ROOT, stderr=subprocess.DEVNULL
    )


def extract(commit: str, folder: Path, *paths: str) -> Path:
    """Create the folder with these paths of a commit, or else with all of them, and return it."""
    archive = subprocess.check_output(["git", "archive", commit, *paths], cwd=ROOT)
    folder.mkdir()
    subprocess.run(["tar", "-x"], cwd=folder, input=archive, check=True)
    return folder
