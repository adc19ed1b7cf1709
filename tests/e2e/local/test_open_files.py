"""Tests embedded stores in processes with a low limit on open files."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.eventually import DEADLINE_SECONDS

pytestmark = pytest.mark.slow

BEGINNING = """
import resource, sys
import kvorum
from kvorum.errors import LimitExceeded
resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, {hard}))
kv = kvorum.open_sync(sys.argv[1], timeout={timeout})
"""
CREATING = """
kv.put("greeting", "hello")
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
kv.namespaces.create("large", partitions=40)
kv.namespaces.create("newest")
kv.namespace("newest").put("key", "kept")
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
try:
    kv.namespaces.create("surplus", partitions=64)
except LimitExceeded as error:
    print(error)
"""
DROPPING = """
print(kv.get("greeting").value)
try:
    kv.namespace("newest").get("key")
except LimitExceeded as error:
    print(error)
kv.namespaces.drop("large")
print(kv.namespace("newest").get("key").value)
"""


def run(program: str, directory: Path, *, soft: int, hard: int) -> list[str]:
    beginning = BEGINNING.format(soft=soft, hard=hard, timeout=DEADLINE_SECONDS)
    command = [sys.executable, "-c", f"{beginning}{program}kv.close()", str(directory)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_a_store_refuses_replicas_without_files_and_opens_with_too_many(tmp_path: Path) -> None:
    before, after, refusal = run(CREATING, tmp_path / "data", soft=256, hard=4096)
    assert (before, after) == ("256", "4096")
    assert "may open only 4,096 files" in refusal
    assert "not for 105" in refusal
    assert "ulimit -n" in refusal

    greeting, closed, value = run(DROPPING, tmp_path / "data", soft=256, hard=256)
    assert (greeting, value) == ("hello", "kept")
    assert "may open only 256 files" in closed
