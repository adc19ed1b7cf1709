"""Owns the ports of the tests, so that no other test on this machine chooses them.

`free_ports` and `LocalCluster` reserve each port that they choose, also in a subprocess, and send
the reservation to the `PortOwner` of this process. Tests need not do anything for this, except
that a subprocess with its own environment needs `inherited()`.

Only Linux has abstract sockets. On other systems, the tests choose random ports without an owner.
"""

import os
import socket
import sys
import uuid
from collections.abc import Iterator
from contextlib import closing, suppress

import pytest

from kvorum._programs.local_cluster import processes
from kvorum._programs.local_cluster._port_reservation import VARIABLE

PORTS = range(10_000, processes.FREE_PORTS.start)
"""Programs without an owner, such as earlier releases, choose other ports."""

RECENT_PORTS = 40
"""So many unused ports stay reserved after a test. The next test may restart a stopped node."""


class PortOwner:
    """Holds reservations. The system releases them when this process ends, even if it is killed."""

    def __init__(self, ports: range = PORTS, recent: int = RECENT_PORTS) -> None:
        name = f"kvorum-tests/owner-{uuid.uuid4()}"
        self.variables = {VARIABLE: f"{name} {ports.start} {ports.stop}"}
        self._recent = recent
        self._reservations: dict[int, int] = {}
        """The descriptor for each port. The port that was chosen or used last comes last."""
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(f"\0{name}")
        self._listener.listen(socket.SOMAXCONN)
        self._listener.setblocking(False)

    def release_unused(self) -> None:
        """Release the ports at which no server listens, except for the most recent ones."""
        if not self._receive():
            return  # Most tests choose no port, and should not pay for the search.
        unused = [port for port in self._reservations if processes.is_port_free("127.0.0.1", port)]
        for port in self._reservations.keys() - unused:
            self._reservations[port] = self._reservations.pop(port)
        for port in unused[: max(len(unused) - self._recent, 0)]:
            os.close(self._reservations.pop(port))

    def close(self) -> None:
        self._receive()
        self._listener.close()
        while self._reservations:
            os.close(self._reservations.popitem()[1])

    def _receive(self) -> int:
        """Take the reservations that have arrived, and return their number."""
        before = len(self._reservations)
        with suppress(BlockingIOError):
            while True:
                with self._listener.accept()[0] as sender:
                    port, descriptors, _, _ = socket.recv_fds(sender, 16, 1)
                for descriptor in descriptors:  # There is none if the sender was killed.
                    os.set_inheritable(descriptor, False)
                    self._reservations[int(port)] = descriptor
        return len(self._reservations) - before


def inherited() -> dict[str, str]:
    """The variables that let a subprocess reserve ports for this test."""
    return {name: value for name, value in os.environ.items() if name == VARIABLE}


@pytest.fixture(scope="session", autouse=True)
def port_owner() -> Iterator[PortOwner | None]:
    if sys.platform != "linux":
        yield None
        return
    with closing(PortOwner()) as owner, pytest.MonkeyPatch.context() as patch:
        patch.setenv(VARIABLE, owner.variables[VARIABLE])
        yield owner


@pytest.fixture(autouse=True)
def release_ports(port_owner: PortOwner | None) -> Iterator[None]:
    yield
    if port_owner is not None:
        port_owner.release_unused()
