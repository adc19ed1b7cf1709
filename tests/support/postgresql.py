"""Finds the programs of a PostgreSQL server."""

import os
import shutil
from pathlib import Path

import pytest

USER = "nobody" if os.geteuid() == 0 else None
"""PostgreSQL refuses to run as root."""


def find_postgresql() -> Path:
    found = [shutil.which("initdb"), *Path("/usr/lib/postgresql").glob("*/bin/initdb")]
    programs = [Path(path).resolve().parent for path in found if path]
    return programs[0] if programs else pytest.fail("PostgreSQL is missing: see tests/README.md")
