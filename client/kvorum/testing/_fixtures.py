"""The fixtures and the option of the plugin for pytest."""

from collections.abc import Iterator
from pathlib import Path

import pytest

import kvorum
from kvorum import KV, SyncKV
from kvorum.errors import how_to_install
from kvorum.testing._cluster import RealCluster, run_in_thread

TARGETS = ("memory", "directory", "cluster")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("kvorum").addoption(
        "--kvorum-target",
        choices=TARGETS,
        default="memory",
        help="where the stores of the fixtures kv and sync_kv are (default: memory)",
    )


@pytest.fixture(scope="session")
def kvorum_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    """Three real nodes on free ports. A test that stops a node should restart it."""
    try:
        from kvorum._programs.local_cluster.cluster import LocalCluster  # noqa: PLC0415 - it needs the extra

        local = LocalCluster(tmp_path_factory.mktemp("kvorum") / "cluster")
        run_in_thread(local.up(nodes=3, base_port=0))
    except ImportError as error:
        raise pytest.UsageError(
            f"kvorum_cluster needs the node ({error}): {how_to_install('node')}"
        ) from None
    try:
        yield RealCluster(local)
    finally:
        run_in_thread(local.down(wipe=True))


@pytest.fixture
def kvorum_target(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The target of `kv` and `sync_kv`, without any keys. Override it to choose another one."""
    match request.config.getoption("--kvorum-target"):
        case "cluster":
            cluster: RealCluster = request.getfixturevalue("kvorum_cluster")
            cluster.clear()
            return cluster.target
        case "directory":
            return str(tmp_path / "kvorum")
        case _:
            return "memory:"


@pytest.fixture
def sync_kv(kvorum_target: str) -> Iterator[SyncKV]:
    """An empty store for threads."""
    with kvorum.open_sync(kvorum_target) as kv:
        yield kv


@pytest.fixture
def kv(kvorum_target: str) -> Iterator[KV]:
    """An empty store for asyncio, for all event loops of the test and its fixtures."""
    kv = kvorum.open(kvorum_target)  # the first call opens it, for all event loops
    yield kv
    run_in_thread(kv.close())
