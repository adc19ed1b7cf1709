"""Lets Celery's integration tests use kvorum as their broker and their result backend.

Many tests skip themselves unless the name of the backend begins with "redis", because their tasks
report to a Redis server. So this module gets such a name, and starts a server for the reports.
"""

import os
import subprocess

import pytest

from kvorum._programs.local_cluster.processes import free_ports
from kvorum.integrations.celery import Backend

__all__ = ["Backend"]


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    target, [port] = os.environ["KVORUM_TARGET"], free_ports(1)
    os.environ["TEST_BROKER"] = target
    os.environ["TEST_BACKEND"] = f"{__name__}:Backend+{target}"
    os.environ.update(REDIS_HOST="127.0.0.1", REDIS_PORT=str(port), C_FORCE_ROOT="1")
    command = ("redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "")
    server = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    early_config.add_cleanup(server.kill)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Celery expects this failure only if the URL of the backend begins with "redis://"."""
    for item in items:
        if item.name == "test_error_propagates_from_chord":
            item.add_marker(pytest.mark.xfail(reason="fails with Redis too", strict=False))


@pytest.fixture(autouse=True)
def counts_as_key_value_store(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """These tests would skip themselves, although they only need `get_many`."""
    if "join_native_timeout_zero" in request.node.name:
        monkeypatch.setattr(request.module, "BaseKeyValueStoreBackend", Backend)
