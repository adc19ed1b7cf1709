"""Connections that never finish the TLS handshake neither stop a node nor fill its memory."""

import resource
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

import kvorum
from kvorum._base.security.connection import Security
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.processes import free_ports
from tests.support.eventually import eventually
from tests.support.node.secured import create_certificates

CONNECTIONS = 10_000
MEMORY_BYTES = 384 << 20

HARD_LIMIT = resource.getrlimit(resource.RLIMIT_NOFILE)[1]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(HARD_LIMIT < 2 * CONNECTIONS, reason="needs 20,000 open files"),
]


@pytest.fixture
def many_files() -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (HARD_LIMIT, HARD_LIMIT))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.usefixtures("many_files")
async def test_a_node_serves_beside_ten_thousand_idle_connections(tmp_path: Path) -> None:
    certificates = create_certificates(tmp_path / "certs")
    port, peer_port = free_ports(2)
    address = f"127.0.0.1:{port}"
    command = [
        *(sys.executable, "-m", "kvorum", "node", "n1", f"--cluster=n1={address}"),
        *(f"--data-dir={tmp_path / 'n1'}", f"--listen={address}", f"--peer-port={peer_port}"),
        f"--memory-bytes={MEMORY_BYTES}",
        *(f"--{name.replace('_', '-')}={path}" for name, path in certificates.settings().items()),
    ]
    with ExitStack() as stack:
        log = stack.enter_context((tmp_path / "log").open("wb"))
        process = stack.enter_context(subprocess.Popen(command, stderr=log))  # noqa: ASYNC220 - it returns at once
        stack.callback(process.terminate)
        node = psutil.Process(process.pid)
        async with kvorum.open(f"kvorum://{address}", tls=certificates.tls(), timeout=60) as kv:
            await kv.put("k", 1)
            for number in range(CONNECTIONS):
                idle = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
                if number % 2:
                    with suppress(ConnectionError):  # the node has closed the connection
                        idle.sendall(b"\x16\x03\x01\x02\x00\x01")  # a handshake begins
            await eventually(lambda: node.num_fds() > 1_000)
            assert await kv.put("k", 2) > 1
            assert node.num_fds() < 2_000
            assert node.memory_info().rss < MEMORY_BYTES
            security = Security(certificates.tls("root", peer_port))
            async with ClusterAdmin([address], security=security) as admin:
                assert (await admin.status(address, timeout=60)).leader == "n1"
