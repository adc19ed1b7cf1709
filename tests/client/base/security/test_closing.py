"""Closing the last channel of a process waits for gRPC's threads, and keeps the GIL meanwhile."""

import subprocess
import sys

import pytest

from kvorum._programs.local_cluster.processes import free_ports

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, sys, time
from kvorum import TLS
from kvorum._base.network.channels import connect, is_connected
from kvorum._base.security.connection import Security

async def main():
    security = Security(TLS(server_name="kvorum"), "token")
    failed, idle = connect(sys.argv[1], security), connect(sys.argv[1], security)
    assert not await is_connected(failed)
    await failed.close()
    # A timer of gRPC frees the failed connection, while this thread keeps the GIL.
    end = time.monotonic() + 1.2
    while time.monotonic() < end:
        pass
    await idle.close()

sys.setswitchinterval(2)
for _ in range(4):
    asyncio.run(main())
"""


def test_channels_with_a_token_close_without_a_deadlock() -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    subprocess.run([sys.executable, "-c", PROGRAM, address], check=True, timeout=50)
