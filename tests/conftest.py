"""Settings for all tests: signals, logs, temporary directories, and how pytest's workers cooperate.

A shell that runs the tests in the background lets them ignore SIGINT and SIGQUIT, and `nohup` adds
SIGHUP. The processes that the tests start would inherit this, but they do not inherit a handler.
"""

import gc
import logging
import os
import re
import shutil
import signal
import sys
import tempfile
import traceback
from collections.abc import Generator, Iterator
from functools import cache
from pathlib import Path

import pytest
from hypothesis import settings

from kvorum._base.platform.poller import prepare_poller
from tests.support import ports
from tests.support.cluster import clusters

port_owner = ports.port_owner
release_ports = ports.release_ports
reused_cluster = clusters.reused_cluster
end_idle_cluster = clusters.end_idle_cluster
three_nodes = clusters.three_nodes
empty_cluster = clusters.empty_cluster

TESTS = Path(__file__).parent

LONGEST_FILES = (
    *("sim/test_mutants.py", "e2e/operations/test_backup.py", "sim/test_simulation.py"),
    *("kubernetes/", "conformance/", "e2e/local/test_install.py", "bench/", "e2e/", "chaos/"),
    *("typescript/test_express.py", "patterns/queue/", "test_"),
)
"""These begin first. Otherwise, all workers but one would be idle at the end."""

MEMORY = Path("/dev/shm")
IN_MEMORY = ("_programs/apply/", "_programs/cli/", "_programs/importer/", "node/", "patterns/")
"""These tests open thousands of databases, and would wait for several syncs each time."""

# Container images often forbid Python to write compiled modules. Each of the many processes that
# the tests start would then compile all modules again, which takes longer than most tests.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

prepare_poller()  # Many tests create a gRPC server before kvorum creates a channel.

signal.signal(signal.SIGINT, signal.default_int_handler)
for ignorable in (one for one in signal.Signals if one.name in ("SIGHUP", "SIGQUIT")):
    if signal.getsignal(ignorable) is signal.SIG_IGN:
        signal.signal(ignorable, lambda *_: None)

# Property-based tests use a fixed seed. `--hypothesis-profile default` makes them random.
# Hypothesis also takes constants from imported modules, so a few examples depend on earlier tests.
settings.register_profile("seeded", derandomize=True, deadline=None)
settings.load_profile("seeded")


def _is_not_a_late_event(record: logging.LogRecord) -> bool:
    """gRPC logs an error if the last event of a call arrives after the end of its event loop.

    The error appears in whatever event loop runs then, and would fail a test that checks its log.
    """
    _, error, trace = record.exc_info or (None, None, None)
    files = [Path(frame.f_code.co_filename).name for frame, _ in traceback.walk_tb(trace)]
    return not (str(error) == "Event loop is closed" and "completion_queue.pyx.pxi" in files)


logging.getLogger("asyncio").addFilter(_is_not_a_late_event)


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest) -> Iterator[Path]:
    """Like the fixture of pytest, but in memory for IN_MEMORY if there is room.

    A test that is itself marked as slow can write much data, so it always gets the disk. So do
    the tests with the marker `disk`.
    """
    is_long = any(mark.name == "slow" for mark in request.node.own_markers)
    is_small = not is_long and not request.node.get_closest_marker("disk")
    has_room = os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free > 4 << 30
    if has_room and _name_of(request.path).startswith(IN_MEMORY) and is_small:
        with tempfile.TemporaryDirectory(dir=MEMORY, ignore_cleanup_errors=True) as directory:
            yield Path(directory)
    else:
        yield request.getfixturevalue("tmp_path_factory").mktemp(request.node.originalname[:30])


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let each worker begin with other folders, so that only one of them compiles each file."""
    report = yield
    if collector.path == TESTS and (worker := os.environ.get("PYTEST_XDIST_WORKER")):
        workers = int(os.environ["PYTEST_XDIST_WORKER_COUNT"])
        first = len(report.result) * int(worker.removeprefix("gw")) // workers
        report.result = report.result[first:] + report.result[:first]
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Give all workers the same order again.

    The fast tests begin with large files, so that all workers end at about the same time. This also
    mixes the folders, so that some workers compute while others wait. The slow tests of a folder
    stay together, because they share processes.
    """
    is_fast = config.getoption("markexpr") == "not slow"

    @cache
    def position(path: Path) -> tuple[list[bool], int, str]:
        name = _name_of(path)
        later = [not name.startswith(beginning) for beginning in LONGEST_FILES]
        return later, -path.stat().st_size if is_fast else 0, name

    if "PYTEST_XDIST_WORKER" in os.environ:
        items.sort(key=lambda item: position(item.path))


def _name_of(path: Path) -> str:
    return path.relative_to(TESTS).as_posix()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from examining all test modules again and again.

    With its default threshold, it would still use a tenth of the processor time of the tests.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(10_000)  # as in a node
        gc.enable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import files that contain only slow tests if slow tests are deselected.

    These files may need packages that `make test` does not install, and imports take time.
    """
    if config.getoption("markexpr") != "not slow" or not collection_path.match("test_*.py"):
        return None
    text = collection_path.read_text(encoding="utf-8")
    return re.search(r"^pytestmark = (\[[^\]]*)?pytest\.mark\.slow", text, re.M) is not None or None
