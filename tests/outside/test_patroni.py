"""Patroni manages two PostgreSQL servers through the JSON API."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from kvorum._programs.local_cluster.processes import free_ports
from tests.support.etcd.gateways import Served
from tests.support.polling import wait_for
from tests.support.postgresql import USER, find_postgresql

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

PACKAGES = ("patroni[etcd3,psycopg3]==4.*", "psycopg-binary")


@pytest.fixture
def directory() -> Iterator[Path]:
    """`tmp_path` would be closed to `USER`."""
    with tempfile.TemporaryDirectory(prefix="kvorum-patroni-") as name:
        if USER:
            shutil.chown(name, USER)
        yield Path(name)


def install_patroni(directory: Path) -> Path:
    """Return the directory with its commands."""
    # `USER` may be unable to run a Python in the home directory of root.
    python = (USER and shutil.which("python3", path=os.defpath)) or sys.executable
    subprocess.run([python, "-m", "venv", "--without-pip", directory / "venv"], check=True)
    pip = [sys.executable, "-m", "pip", "--python", directory / "venv"]
    subprocess.run([*pip, "install", "--quiet", *PACKAGES], check=True)
    return directory / "venv/bin"


class Member:
    def __init__(self, name: str, directory: Path, served: Served) -> None:
        api, self.port = free_ports(2)
        self.config = directory / f"{name}.yaml"
        hosts = [gateway.http.removeprefix("http://") for gateway in served.gateways]
        settings = {
            "scope": "shop",
            "name": name,
            "etcd3": {"hosts": hosts},
            "restapi": dict.fromkeys(("listen", "connect_address"), f"127.0.0.1:{api}"),
            "bootstrap": {"dcs": {"loop_wait": 1}, "initdb": ["no-sync"]},
            "postgresql": {
                **dict.fromkeys(("listen", "connect_address"), f"127.0.0.1:{self.port}"),
                "bin_dir": str(find_postgresql()),
                "data_dir": str(directory / name),
                "pgpass": str(directory / f"{name}.pgpass"),
                "parameters": {"unix_socket_directories": str(directory)},
                "pg_hba": ["host all,replication all 127.0.0.1/32 trust"],
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator"},
                },
                "basebackup": {"checkpoint": "fast"},
            },
            "watchdog": {"mode": "off"},
        }
        self.config.write_text(json.dumps(settings))

    @contextmanager
    def running(self, programs: Path) -> Iterator[None]:
        command = [programs / "patroni", self.config]
        with subprocess.Popen(command, user=USER, cwd=self.config.parent) as process:
            try:
                yield
            finally:
                process.terminate()  # it then stops PostgreSQL

    def sql(self, statement: str) -> str:
        """Return the rows, or nothing if the statement fails."""
        address = f"postgresql://postgres@127.0.0.1:{self.port}"
        command = [find_postgresql() / "psql", "-XAtc", statement, address]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def test_a_switchover_and_a_failover_of_kvorum(served: Served, directory: Path) -> None:
    programs = install_patroni(directory)
    first, second = Member("first", directory, served), Member("second", directory, served)

    def patronictl(*arguments: str) -> str:
        return subprocess.check_output(
            [programs / "patronictl", "-c", first.config, *arguments], text=True
        )

    def until_members(*expected: tuple[str, str, int]) -> None:
        def members() -> list[tuple[str, str, int]]:
            listed = json.loads(patronictl("list", "--format=json"))
            return [(one["Role"], one["State"], one.get("TL")) for one in listed]

        wait_for(lambda: members() == list(expected))

    with ExitStack() as stack:
        stack.enter_context(first.running(programs))
        until_members(("Leader", "running", 1))
        stack.enter_context(second.running(programs))
        until_members(("Leader", "running", 1), ("Replica", "streaming", 1))
        assert first.sql("create table orders as select 1 as id") == "SELECT 1"

        with served.leader_killed():
            # The change reaches the members through their watches. Neither has changed its role.
            patronictl("edit-config", "--force", "--pg", "work_mem=7MB")
            wait_for(lambda: first.sql("show work_mem") == second.sql("show work_mem") == "7MB")
            until_members(("Leader", "running", 1), ("Replica", "streaming", 1))
        with served.leader_killed():
            patronictl("switchover", "--force", "--leader=first", "--candidate=second")
            until_members(("Replica", "streaming", 2), ("Leader", "running", 2))
        assert second.sql("insert into orders values (2)") == "INSERT 0 1"
        wait_for(lambda: first.sql("select sum(id) from orders") == "3")
