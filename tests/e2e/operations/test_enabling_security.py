"""Tests that no call fails while TLS and access control are enabled in a running cluster."""

import asyncio
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest
import pytest_asyncio

import kvorum
from kvorum import Unauthenticated
from kvorum._base.security.certificates import CertificateDirectory, Kind
from kvorum._base.security.connection import Security
from kvorum._base.security.tls import TLS
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.admin.cluster import ClusterAdmin, Status, Survey
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import KvorumError
from tests.support.cluster.workload import Workload, until

# The test starts twelve nodes, one after the other.
pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(400)]

NAMES = ("n1", "n2", "n3")


async def is_listening(host: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


class Cluster:
    """Three node processes, each with its own loopback address. The peer port is the same."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port, self.peer_port = free_ports(2)
        self.hosts = {name: f"127.0.0.{number}" for number, name in enumerate(NAMES, 11)}
        self.certificates = CertificateDirectory(directory / "certs")
        self.settings: list[str] = []
        self.token = directory / "token"
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    @property
    def addresses(self) -> list[str]:
        return [f"{host}:{self.port}" for host in self.hosts.values()]

    @property
    def target(self) -> str:
        return f"kvorum://{','.join(self.addresses)}"

    @property
    def tls(self) -> TLS:
        return TLS(ca=self.certificates.path / "ca.crt")

    def issue_certificates(self) -> None:
        for name, host in self.hosts.items():
            self.certificates.issue(name, Kind.NODE, [host])

    def start(self, name: str) -> None:
        members = ",".join(f"{one}={host}:{self.port}" for one, host in self.hosts.items())
        path = self.certificates.path
        files = [f"--tls-ca={path}/ca.crt", f"--tls-cert={path}/{name}.crt"]
        files += [f"--tls-key={path}/{name}.key", f"--peer-port={self.peer_port}"]
        arguments = [name, "--cluster", members, "--data-dir", str(self.directory / name)]
        arguments += ["--listen", f"{self.hosts[name]}:{self.port}", *self.settings]
        with (self.directory / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                [sys.executable, "-m", "kvorum", "node", *arguments]
                + (files if self.settings else []),
                stdout=log,
                stderr=log,
            )

    async def restart_all(self, client: Workload, *settings: str) -> None:
        """Restart the nodes one after the other. Wait after each until all nodes are active."""
        self.settings = list(settings)
        for name in NAMES:
            await client.progress(8)
            await self.stop(name)
            self.start(name)
            await self.wait_ready()

    async def wait_ready(self) -> None:
        """Wait until every node answers and is active."""
        # The questions below need new connections, which would slow down a node that is starting.
        for host in self.hosts.values():
            await until(partial(is_listening, host, self.port))
        ways = [Security()]
        if self.settings:
            ways.append(Security(self.tls, self.token if self.token.exists() else None))

        async def is_ready() -> bool:
            answers: dict[str, Status] = {}
            for security in ways:
                async with ClusterAdmin(self.addresses, security=security) as admin:
                    answers |= (await admin.survey()).answers
            view = Survey(answers).led_view
            members = [] if view is None else view.members
            return len(answers) == len(members) == len(NAMES) and all(one.active for one in members)

        await until(is_ready)

    async def stop(self, name: str) -> None:
        process = self._processes.pop(name)
        process.send_signal(signal.SIGTERM)
        assert await asyncio.to_thread(process.wait, 60) == 0

    async def stop_all(self) -> None:
        for process in self._processes.values():
            process.kill()
            await asyncio.to_thread(process.wait)


@pytest_asyncio.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    cluster = Cluster(tmp_path)
    cluster.certificates.create_ca()
    cluster.issue_certificates()
    try:
        for name in NAMES:
            cluster.start(name)
        await cluster.wait_ready()
        yield cluster
    finally:
        await cluster.stop_all()


async def test_no_call_fails_while_security_is_enabled(cluster: Cluster) -> None:
    async with AsyncExitStack() as stack:
        plain = await stack.enter_async_context(kvorum.open(cluster.target, timeout=30, tls=False))
        old_client = await stack.enter_async_context(Workload(plain, writers=4, bursts=True))
        # The nodes accept connections with and without TLS. They use TLS if the other node does.
        await cluster.restart_all(old_client, "--tls=optional")
        await old_client.progress()
        async with AccessAdmin(cluster.addresses, security=Security(cluster.tls)) as admin:
            await admin.put_role("all", administrator=True)
            await admin.put_user("app", roles=["all"])
            await admin.put_user("other")
            cluster.token.write_text(await admin.add_token("app"))
            other = await admin.add_token("other")
        secured = await stack.enter_async_context(
            kvorum.open(cluster.target, timeout=30, tls=cluster.tls, token=cluster.token)
        )
        new_client = await stack.enter_async_context(
            Workload(secured, writers=4, bursts=True, first=1_000_000)
        )
        # All clients use TLS now.
        old_client.stop()
        await cluster.restart_all(new_client, "--tls=required")
        security = Security(cluster.tls, cluster.token)
        async with AccessAdmin(cluster.addresses, security=security) as admin:
            await admin.enable()
            await new_client.progress()
            # New certificates are used without a restart, by new connections.
            cluster.issue_certificates()
            await new_client.progress()
            async with kvorum.open(cluster.target, tls=cluster.tls, token=other) as kv:
                [revoked] = (await admin.rules()).users[1].tokens
                await admin.revoke_token(revoked.id)
                with pytest.raises(Unauthenticated, match="does not know the token"):
                    await kv.get("a")
            # The token of a client is replaced while it works.
            [old] = (await admin.rules()).users[0].tokens
            # gRPC reads the file in its own threads, so it must never be empty.
            (new := cluster.token.with_suffix(".new")).write_text(await admin.add_token("app"))
            new.replace(cluster.token)
            await admin.revoke_token(old.id)
            await new_client.progress()
        await cluster.restart_all(new_client, "--tls=required")
        await new_client.progress()
    assert old_client.kinds_of_failure == new_client.kinds_of_failure == {}
    with pytest.raises(KvorumError, match="requires TLS"):
        async with kvorum.open(cluster.target, tls=False, timeout=2) as kv:
            await kv.get("a")
