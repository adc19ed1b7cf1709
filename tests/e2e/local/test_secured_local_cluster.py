"""`kvorum cluster up --tls` as a user runs it, in separate processes."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import kvorum
from kvorum._base.security.certificates import CertificateDirectory, Kind
from kvorum._programs.local_cluster.cluster_file import FILE_NAME
from kvorum.errors import Unavailable

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

UP = ("cluster", "up", "--tls", "--base-port=0", "--json")


def run(directory: Path, *arguments: str, **variables: str) -> str:
    """Run a command in the directory, and return what it prints."""
    others = {name: value for name, value in os.environ.items() if not name.startswith("KVORUM")}
    ran = subprocess.run(
        [sys.executable, "-m", "kvorum", *arguments],
        cwd=directory,
        env=others | {"KVORUM_CLUSTER_DIR": str(directory)} | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path
    if (tmp_path / FILE_NAME).exists():
        run(tmp_path, "cluster", "down")


async def test_the_nodes_require_certificates_and_up_renews_them(directory: Path) -> None:
    nodes = json.loads(run(directory, *UP))["nodes"]
    assert len(nodes) == 3
    run(directory, "put", "k", "v")
    assert run(directory, "get", "k") == '"v"'
    target = f"kvorum://{nodes[0]['address']}"
    with pytest.raises(Unavailable, match="TLS"):
        async with kvorum.open(target, tls=False, timeout=2) as kv:
            await kv.get("k")

    certificates = CertificateDirectory(directory / "certs")
    certificates.issue("node", Kind.NODE, ["127.0.0.1"], days=2)
    run(directory, "cluster", "up")
    assert certificates.read("node").expires_at > datetime.now(UTC) + timedelta(days=300)
    assert run(directory, "get", "k") == '"v"'
