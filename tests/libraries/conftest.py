"""Short programs that combine kvorum with other libraries, as their tutorials would write them.

A file has a table of programs with their expected lines, and runs them with the fixture `python` or
`javascript`. For the latter, the file names its packages of npm in `PACKAGES`.

With `RELEASE=0.14.0`, the programs run on this release instead of the current sources.
"""

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvorum
from kvorum import limits
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.cluster.clusters import PatientCluster, end
from tests.support.library_programs import Runner
from tests.support.releases import extract, python_of
from tests.support.sources import ROOT
from tests.support.typescript import PACKAGE, install

RELEASE = os.environ.get("RELEASE")


@pytest.fixture(scope="module")
def one_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    cluster = PatientCluster(tmp_path_factory.mktemp("one-node") / "cluster")
    try:
        asyncio.run(cluster.up(nodes=1, base_port=0))
        yield cluster
    finally:
        end(cluster)


@pytest.fixture
def target(one_node: LocalCluster) -> str:
    """A cluster without keys."""
    with kvorum.open_sync(one_node.target, timeout=30) as kv:
        while kv.delete_range(start="", limit=limits.MAX_RANGE_RECORDS):
            pass
    return one_node.target


@pytest.fixture(scope="session")
def interpreter(tmp_path_factory: pytest.TempPathFactory) -> str:
    return python_of(RELEASE, tmp_path_factory.mktemp("release")) if RELEASE else sys.executable


@pytest.fixture
def python(interpreter: str, tmp_path: Path, target: str) -> Runner:
    """Runs a program as app.py."""
    return Runner([interpreter], "app.py", tmp_path, target)


@pytest.fixture(scope="session")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A project of npm with only kvorum."""
    root = tmp_path_factory.mktemp("installed")
    sources = extract(RELEASE, root, "proto", PACKAGE) if RELEASE else ROOT
    install(root / "project", root / "checkout", sources)
    return root / "project"


@pytest.fixture(scope="module")
def site(project: Path, request: pytest.FixtureRequest) -> Path:
    """A project with kvorum, and with the `PACKAGES` of the test's file."""
    site = shutil.copytree(project, project.with_name(request.path.stem), symlinks=True)
    command = ["npm", "install", "--no-audit", "--no-fund", *request.module.PACKAGES.split()]
    subprocess.run(command, cwd=site, timeout=600, check=True)
    return site


@pytest.fixture
def javascript(site: Path, target: str) -> Runner:
    """Runs a program as the module app.js."""
    return Runner(["node"], "app.js", site, target)
