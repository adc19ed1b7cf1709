"""Connections that never finish the TLS handshake do not stop a node."""

import resource
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

import kvorum
from kvorum._tools.local_cluster.processes import free_ports
from tests.support.eventually import eventually
from tests.support.node.secured import create_certificates

CONNECTIONS = 10_000
MAX_GROWTH_BYTES = 1 << 30
"""The documented value of docs/limits.md: 100 KiB for each connection."""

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
        *(f"--{name.replace('_', '-')}={path}" for name, path in certificates.settings().items()),
    ]
    with ExitStack() as stack:
        log = stack.enter_context((tmp_path / "log").open("wb"))
        process = stack.enter_context(subprocess.Popen(command, stderr=log))  # noqa: ASYNC220 - it returns at once
        stack.callback(process.terminate)
        node = psutil.Process(process.pid)
        async with kvorum.open(f"kvorum://{address}", tls=certificates.tls(), timeout=60) as kv:
            await kv.put("k", 1)
            before = node.memory_info().rss
            for number in range(CONNECTIONS):
                idle = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
                if number % 2:
                    idle.sendall(b"\x16\x03\x01\x02\x00\x01")  # the beginning of a handshake
            await eventually(lambda: node.num_fds() > CONNECTIONS)
            assert await kv.put("k", 2) > 1
            assert node.memory_info().rss - before < MAX_GROWTH_BYTES
