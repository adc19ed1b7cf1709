"""etcdctl works with two gateways and three nodes, also while the leader is killed."""

import asyncio
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE

import pytest

from tests.support.deploy.manifests import program
from tests.support.etcd.gateways import Served, gateway_process, served_cluster
from tests.support.node.secured import secured_node
from tests.support.polling import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


class Etcdctl:
    def __init__(self, endpoints: str, stack: ExitStack, *options: str) -> None:
        path = os.environ.get("ETCDCTL") or program("etcdctl")
        timeouts = ("--dial-timeout=60s", "--command-timeout=60s")
        self._command = [path, f"--endpoints={endpoints}", *timeouts, *options]
        self._stack = stack

    def __call__(self, *arguments: str, stdin: str = "", status: int = 0) -> str:
        command = [*self._command, *arguments]
        ran = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
        assert ran.returncode == status, ran.stderr
        return ran.stdout + ran.stderr

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        process = subprocess.Popen([*self._command, *arguments], stdout=PIPE, text=True)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def count(self, prefix: str) -> int:
        return int(json.loads(self("get", "--prefix", prefix, "-w", "json")).get("count", 0))


def lines(process: subprocess.Popen[str], count: int) -> list[str]:
    assert process.stdout is not None
    return [process.stdout.readline().strip() for _ in range(count)]


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    with served_cluster(tmp_path_factory.mktemp("nodes")) as running:
        yield running


@pytest.fixture
def etcdctl(served: Served) -> Iterator[Etcdctl]:
    with ExitStack() as stack:
        yield Etcdctl(served.endpoints, stack)


def test_everyday_commands(served: Served, etcdctl: Etcdctl) -> None:
    assert etcdctl("put", "fruit/a", "apple") == "OK\n"
    swap = 'value("fruit/a") = "apple"\n\nput fruit/b banana\n\nget fruit/a\n\n'
    assert etcdctl("txn", stdin=swap).split() == ["SUCCESS", "OK"]
    listed = etcdctl("get", "--prefix", "fruit/", "--order=DESCEND", "--print-value-only")
    assert listed.split() == ["banana", "apple"]
    assert etcdctl("del", "--prefix", "fruit/") == "2\n"
    [status, _] = json.loads(etcdctl("endpoint", "status", "-w", "json"))
    revision = status["Status"]["header"]["revision"]
    etcdctl("compact", str(revision))
    assert "has been compacted" in etcdctl("get", "fruit/a", f"--rev={revision - 1}", status=1)
    [member] = json.loads(etcdctl("member", "list", "-w", "json"))["members"]
    assert member["clientURLs"][0] in served.endpoints.split(",")
    assert etcdctl("alarm", "list") == ""


def test_long_commands_outlast_a_failover(served: Served, etcdctl: Etcdctl) -> None:
    lease = etcdctl("lease", "grant", "12").split()[1]
    keeper = etcdctl.start("lease", "keep-alive", lease)
    etcdctl("put", "service", "up", f"--lease={lease}")
    revision = json.loads(etcdctl("put", "news", "before", "-w", "json"))["header"]["revision"]
    watch = etcdctl.start("watch", "news", f"--rev={revision}")
    holder, leader = etcdctl.start("lock", "door"), etcdctl.start("elect", "chief", "ann")
    [held], [_, elected] = lines(holder, 1), lines(leader, 2)
    assert (held[:5], elected) == ("door/", "ann")
    waiter, rival = (
        etcdctl.start("lock", "door", "echo", "inside"),
        etcdctl.start("elect", "chief", "bob"),
    )
    wait_for(lambda: etcdctl.count("door/") == etcdctl.count("chief/") == 2)

    with served.leader_killed():
        etcdctl("put", "news", "after")
        assert etcdctl("endpoint", "health").count("is healthy") == 2
        assert lines(watch, 6) == ["PUT", "news", "before", "PUT", "news", "after"]
        assert (holder.poll(), waiter.poll(), etcdctl.count("door/")) == (None, None, 2)
        for process in (holder, leader):
            process.send_signal(signal.SIGINT)
        assert (lines(waiter, 1), waiter.wait()) == (["inside"], 0)
        assert lines(rival, 2)[1] == "bob"
        # The time that the lease has left only grows when it is renewed.
        left = [0, 0]

        def is_renewed() -> bool:
            left.append(json.loads(etcdctl("lease", "timetolive", lease, "-w", "json"))["ttl"])
            return 0 < left[-2] < left[-1]

        wait_for(is_renewed)
    assert (etcdctl.count("service"), keeper.poll()) == (1, None)
    etcdctl("lease", "revoke", lease)
    assert etcdctl.count("service") == 0


async def test_a_user_logs_in_over_tls_and_outlasts_a_restart(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node:
        files = node.certificates.tls("n1")

        def use() -> None:
            options = (f"kvorum://{node.address}", f"--cert={files.cert}", f"--key={files.key}")
            own = {"KVORUM_TLS_CA": str(files.ca), "KVORUM_TOKEN": node.tokens["administrator"]}
            with ExitStack() as stack:
                first = stack.enter_context(gateway_process(*options, **own))
                etcdctl = Etcdctl(first.grpc, stack, f"--cacert={files.ca}")
                user = f"--user=writer:{node.tokens['writer']}"
                assert "user name is empty" in etcdctl("put", "a:1", "no", status=1)
                assert "permission denied" in etcdctl(user, "put", "b:1", "no", status=1)
                assert "is healthy" in etcdctl(user, "endpoint", "health")
                etcdctl(user, "put", "a:1", "before")
                watch = etcdctl.start(user, "watch", "a:1", "--rev=1")
                assert lines(watch, 3)[2] == "before"
                first.process.terminate()
                assert first.process.wait() == 0
                listen = f"--listen={first.grpc.removeprefix('https://')}"
                stack.enter_context(gateway_process(*options, listen, **own))
                etcdctl(user, "put", "a:1", "after")
                assert lines(watch, 3)[2] == "after"

        await asyncio.to_thread(use)
