"""Builds programs in Go with modules from their registry. Go caches downloads and results.

python -m tools.support.go MODULE FILE    build a module of etcd, in the version ETCD_VERSION
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

ETCD_VERSION: Final = "v3.7.5"
ETCD_CLIENT: Final = f"go.etcd.io/etcd/client/v3@{ETCD_VERSION}"


def go(directory: Path, *arguments: str) -> None:
    """Run the command `go`. If it fails, end the program with its output."""
    ran = subprocess.run(
        ["go", *arguments], cwd=directory, capture_output=True, text=True, check=False
    )
    if ran.returncode:
        raise SystemExit(f"`go {' '.join(arguments)}` has failed:\n{ran.stderr}")


def build(directory: Path, module: str, *sources: Path) -> Path:
    """Build the program of a module (`path@version`), or source files that use the module.

    `directory` is created if necessary. Returns the path of the program in it.
    """
    directory.mkdir(exist_ok=True)
    go(directory, "mod", "init", "program")
    if not sources:
        go(directory, "get", "-tool", module)
    else:
        for source in sources:
            shutil.copy(source, directory)
        go(directory, "get", module, ".")
    go(directory, "build", "-o", "program", "." if sources else module.partition("@")[0])
    return directory / "program"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        shutil.copy(build(Path(name, "go"), f"{sys.argv[1]}@{ETCD_VERSION}"), sys.argv[2])
