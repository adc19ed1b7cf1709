"""`place` runs a test of commands on each kind of store. `make test` uses the directory."""

import secrets
from dataclasses import dataclass

import pytest

import kvorum
from kvorum import SyncKV, limits
from tests.conformance.servers import Servers
from tests.support import command_line
from tests.support.folders import shared_by_folder

ON_A_CLUSTER = [pytest.mark.slow, pytest.mark.cluster]


@dataclass(frozen=True)
class Place:
    """An empty store. Calling it runs a command there."""

    target: str
    kv: SyncKV
    partitions: int

    @property
    def environment(self):
        return {"KVORUM_TARGET": self.target, "KVORUM_NAMESPACE": self.kv.namespace_name}

    def __call__(self, *arguments, stdin=""):
        return command_line.kvorum(*arguments, stdin=stdin, env=self.environment)


@pytest.fixture
def servers(request):
    return shared_by_folder(request, Servers)


@pytest.fixture(
    params=[
        pytest.param(("owner", None), id="directory"),
        pytest.param(("cluster", None), id="cluster", marks=ON_A_CLUSTER),
        pytest.param(("cluster", 0), id="namespace", marks=ON_A_CLUSTER),
        pytest.param(("cluster", 4), id="partitioned", marks=ON_A_CLUSTER),
    ]
)
def place(request, servers):
    kind, partitions = request.param
    target = servers.target(kind)
    with kvorum.open_sync(target, timeout=30) as root:
        if partitions is None:
            root.delete_range(start="", limit=limits.MAX_RANGE_RECORDS)
            yield Place(target, root, 0)
            return
        name = root.namespaces.create(f"n{secrets.token_hex(4)}", partitions=partitions).name
        yield Place(target, root.namespace(name), partitions)
        root.namespaces.drop(name)


@pytest.fixture
def every_store(place, monkeypatch):
    """The store of `place`, as the target of all commands."""
    for name, value in place.environment.items():
        monkeypatch.setenv(name, value)
    return place.kv
