"""Runs the test suites of Django, Celery and other libraries with kvorum.

    .venv/bin/python -m tests.integrations.upstream                       memory:, then three nodes
    .venv/bin/python -m tests.integrations.upstream --target kvorum://h1  one store
    .venv/bin/python -m tests.integrations.upstream cachelib              one suite

The source distributions of the installed versions contain the suites. They are downloaded to a
temporary directory, together with our adapter for each of them. The exit status is 1 if a test has
failed.
"""

import argparse
import asyncio
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from importlib.metadata import version
from pathlib import Path

from kvorum._programs.local_cluster.cluster import LocalCluster

ADAPTERS = Path(__file__).parent


@dataclass(frozen=True)
class Suite:
    package: str
    adapters: dict[str, str]
    """Our files, and the places among the tests where they belong."""
    command: Sequence[str]
    excluded: dict[str, str] = field(default_factory=dict)
    """Tests that are left out, and why."""
    requirements: Sequence[str] = ("pytest-xprocess",)
    """What the tests import beyond our environment."""
    folder: str = "tests"
    needs_cluster: bool = False


PYTEST = ("-m", "pytest", "-q", "-ra", "-p", "no:kvorum", "-p", "no:asyncio")
NEEDS_CLASS = "expects an instance of SimpleCache or of its serializer"
READS_ATTRIBUTE = "reads a private attribute of SimpleCache"
OTHER_BACKENDS = "needs the client libraries of other backends"
OF_CHANNELS_REDIS = "uses the internals of channels_redis"
READS_REDIS = "looks for the keys or subscriptions of the result backend in Redis"
OF_REDIS_BACKEND = "tasks.py::test_task_redis_result_backend::test_asyncresult_"
ALSO_WITH_REDIS = "fails with Redis too"
TOO_LARGE = "needs a moving window with 1,000,000 hits; kvorum refuses more than 10,000"

SUITES = {
    "django": Suite(
        "Django",
        {"django_settings.py": "kvorum_settings.py", "django_tests.py": "cache/test_kvorum.py"},
        ("runtests.py", "--settings=kvorum_settings", "--parallel=1", "cache", "sessions_tests"),
    ),
    "django-tasks": Suite(
        "Django",
        {
            "django_settings.py": "kvorum_settings.py",
            "django_tasks_tests.py": "tasks/test_kvorum.py",
        },
        ("runtests.py", "--settings=kvorum_settings", "--parallel=1", "tasks.test_kvorum"),
    ),
    "kombu": Suite(
        "kombu",
        {"kombu_tests.py": "integration/test_kvorum.py"},
        (*PYTEST, "-W", "ignore", "integration/test_kvorum.py"),
        requirements=("pytest-rerunfailures",),
        folder="t",
    ),
    "celery": Suite(
        "celery",
        {"celery_plugin.py": "redis_kvorum.py"},
        (
            *(*PYTEST, "-p", "redis_kvorum", "-p", "celery.contrib.pytest"),
            *("integration/test_canvas.py", "integration/test_tasks.py"),
        ),
        {
            f"t/integration/test_{name}": reason
            for name, reason in {
                "canvas.py::test_chord::test_chord_on_error": READS_REDIS,
                "canvas.py::test_chain::test_chord_header_id_duplicated": (
                    "sends a property that is no JSON, and so fails with Redis too"
                ),
                f"{OF_REDIS_BACKEND}forget_cancels_subscription": READS_REDIS,
                f"{OF_REDIS_BACKEND}get_cancels_subscription": READS_REDIS,
                "tasks.py::test_tasks::test_revoked_by_headers_complex_canvas": ALSO_WITH_REDIS,
                "tasks.py::test_trace_log_arguments::test_task_success": ALSO_WITH_REDIS,
                "tasks.py::test_trace_log_arguments::test_task_failed": ALSO_WITH_REDIS,
            }.items()
        },
        ("pytest-rerunfailures",),
        folder="t",
        needs_cluster=True,
    ),
    "cachelib": Suite(
        "cachelib", {"cachelib_tests.py": "test_kvorum.py"}, (*PYTEST, "test_kvorum.py")
    ),
    "channels": Suite(
        "channels_redis",
        {"channels_conftest.py": "conftest.py"},
        ("-m", "pytest", "-q", "-ra", "-p", "no:kvorum", "test_core.py", "test_pubsub.py"),
        {
            f"tests/test_{name}": OF_CHANNELS_REDIS
            for name in (
                "core.py::test_random_reset__client_prefix",
                "core.py::test_default_group_key_format",
                "core.py::test_custom_group_key_format",
                "core.py::test_receive_buffer_respects_capacity",
                "pubsub.py::test_loop_instance_channel_layer_reference",
                "pubsub.py::test_serialize",
                "pubsub.py::test_deserialize",
                "pubsub.py::test_multi_event_loop_garbage_collection",
                "pubsub.py::test_auto_reconnect",
            )
        },
        ("async-timeout",),
    ),
    "flask-caching": Suite(
        "Flask-Caching",
        {"flask_caching_tests.py": "test_kvorum.py", "flask_caching_plugin.py": "kvorum_plugin.py"},
        (*PYTEST, "-p", "kvorum_plugin"),
        {
            "tests/test_basic_app.py::test_dict_config_initapp": NEEDS_CLASS,
            "tests/test_basic_app.py::test_dict_config_both": NEEDS_CLASS,
            "tests/test_cachelib.py::test_backend_uses_cachelib_serializer": NEEDS_CLASS,
            "tests/test_serializer.py::test_default_keeps_the_cachelib_serializer": NEEDS_CLASS,
            "tests/test_serializer.py::test_values_are_stored_in_the_configured_format": (
                READS_ATTRIBUTE
            ),
            "tests/test_init.py::test_init_nullcache": OTHER_BACKENDS,
            "tests/test_backend_cache.py::TestRedisCacheClientsOverride": OTHER_BACKENDS,
        },
    ),
    "limits": Suite(
        "limits",
        {"limits_conftest.py": "conftest.py"},
        (
            *("-m", "pytest", "-q", "-ra", "-p", "no:kvorum", "-o", "addopts="),
            *("-o", "asyncio_default_fixture_loop_scope=function"),
            *("--ignore=storage", "--ignore=aio/storage", "--ignore=benchmarks"),
        ),
        {
            "tests/test_strategy.py::TestMovingWindow::test_moving_window_huge_cost": TOO_LARGE,
            "tests/aio/test_strategy.py::TestAsyncMovingWindow::test_moving_window_huge_cost": (
                TOO_LARGE
            ),
        },
        ("flaky", "pytest-lazy-fixtures", "redis"),
    ),
}


def download(suite: Suite, directory: Path) -> Path:
    """Return the directory of the tests, with our files in it."""
    requirement = f"{suite.package}=={version(suite.package)}"
    pip("download", "--no-deps", "--no-binary", ":all:", "--dest", str(directory), requirement)
    [archive] = directory.glob("*.tar.gz")
    with tarfile.open(archive) as contents:
        contents.extractall(directory, filter="data")
    [tests] = directory.glob(f"*/{suite.folder}")
    for ours, theirs in suite.adapters.items():
        shutil.copy(ADAPTERS / ours, tests / theirs)
    pip("install", "--no-deps", "--target", str(tests), *suite.requirements)
    return tests


def pip(*arguments: str) -> None:
    subprocess.run([sys.executable, "-m", "pip", "--quiet", *arguments], check=True)


def passes(suite: Suite, tests: Path, target: str) -> bool:
    if suite.needs_cluster and not target.startswith("kvorum://"):
        print(f"\n{suite.package} is left out with {target}: it needs a cluster", flush=True)
        return True
    print(f"\n{suite.package} with {target}", flush=True)
    environment = {**os.environ, "KVORUM_TARGET": target, "PYTHONPATH": str(tests)}
    for test, reason in suite.excluded.items():
        print(f"excluded: {test} {reason}", flush=True)
    exclusions = [f"--deselect={test}" for test in suite.excluded]
    command = [sys.executable, *suite.command, *exclusions]
    return subprocess.run(command, cwd=tests, env=environment, check=False).returncode == 0


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("suites", nargs="*", help=f"of {', '.join(SUITES)}; all by default")
    parser.add_argument("--target", help="an empty store; memory: and a new cluster by default")
    arguments = parser.parse_args()
    suites = arguments.suites or list(SUITES)
    with tempfile.TemporaryDirectory(prefix="kvorum-upstream-") as name:
        directory = Path(name)
        tests = {one: download(SUITES[one], directory / one) for one in suites}

        def count_failures(target: str) -> int:
            return sum(not passes(SUITES[one], path, target) for one, path in tests.items())

        if arguments.target:
            return min(count_failures(arguments.target), 1)
        failures = count_failures("memory:")
        cluster = LocalCluster(directory / "cluster")
        asyncio.run(cluster.up(nodes=3, base_port=0))
        try:
            failures += count_failures(cluster.target)
        finally:
            cluster.kill_all()
        return min(failures, 1)


sys.exit(main())
