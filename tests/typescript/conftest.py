"""The client in TypeScript, and a node for it. The build downloads from npm."""

import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.node.secured import SecuredNode, secured_node
from tests.support.typescript import build, install

PACKAGES = (
    "express@5.3.0 express-session@1.19.0 passport@0.7.0 @types/express-session@1.19.0 "
    "express-rate-limit@8.7.6 keyv@6.3.0 keyv5@npm:keyv@5.6.0 cache-manager@8.0.1 "
    "@types/express@5"
)


@pytest.fixture(scope="session")
def example(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("typescript")
    build(directory)
    return directory


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[SecuredNode]:
    async with secured_node(tmp_path) as node:
        yield node


@pytest.fixture(scope="session")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("installed")
    install(root / "project", root / "checkout")
    return root / "project"


@pytest.fixture(scope="session")
def site(project: Path) -> Path:
    """A project with kvorum and Express."""
    assert not list(project.glob("node_modules/express*")), "kvorum must not depend on Express"
    site = shutil.copytree(project, project.with_name("site"), symlinks=True)
    subprocess.run(f"npm install --no-audit {PACKAGES}".split(), cwd=site, check=True)
    return site
