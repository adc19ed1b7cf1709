"""Runs the sources of earlier releases, with the packages of the current environment.

A release is named by its version in releases/commits.txt.
"""

import os
import re
import shlex
import sys
import tomllib
from pathlib import Path

import pytest

from kvorum.patterns.permissions import KINDS
from tools.releases import history

VERSIONS = tuple(history.COMMITS)
"""All releases, from the oldest to the newest."""

PREVIOUS = re.findall(r"(?m)^## (\S+)", (history.ROOT / "CHANGELOG.md").read_text("utf-8"))[1]
"""The release from which the first section of the changelog upgrades. The commit that records a
new release thus still tests the upgrade to it."""

_NAMES = {"chunked": "chunked", "flags": "FeatureFlags", "sessions": "SessionStore"}
_INTEGRATIONS = ("celery", "channels", "django_tasks")
PATTERNS = {
    _NAMES.get(kind, kind.title().replace("_", "")) for kind in KINDS if kind not in _INTEGRATIONS
}
"""The classes and modules of `kvorum.patterns` that store keys."""


def is_available(version: str) -> bool:
    """Whether git has the release. In continuous integration, a missing one fails the test."""
    found = history.has_commit(history.COMMITS.get(version, version))
    if not found and os.environ.get("REQUIRE_HISTORY"):
        pytest.fail(f"git does not have the release {version}: run `git fetch --unshallow`")
    return found


def extract(version: str, directory: Path, *paths: str) -> Path:
    """Extract these paths of a release into a new folder of `directory`, and return this folder.

    Skips the test if the release is not available.
    """
    if not is_available(version):
        pytest.skip(f"git does not have the release {version}")
    return history.extract(history.COMMITS.get(version, version), directory / version, *paths)


def python_of(version: str, directory: Path, *further_paths: str) -> str:
    """Extract a release below `directory`, and return an interpreter that imports it."""
    sources = extract(
        version, directory, "pyproject.toml", "client", "node", "proto", *further_paths
    )
    project = tomllib.loads((sources / "pyproject.toml").read_text())
    # kvorum reads its version from the metadata of the installed package.
    (metadata := sources / "client/kvorum.dist-info").mkdir()
    (metadata / "METADATA").write_text(f"Name: kvorum\nVersion: {project['project']['version']}\n")
    roots = project["tool"]["hatch"]["build"]["dev-mode-dirs"]
    path = shlex.quote(":".join(str(sources / root) for root in roots))
    python = sources / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH={path} exec {shlex.quote(sys.executable)} "$@"\n')
    python.chmod(0o755)
    return str(python)
