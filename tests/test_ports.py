"""Two tests never get the same port, even if no server listens there."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing

import pytest

from kvorum._programs.local_cluster._port_reservation import VARIABLE, reserve
from kvorum._programs.local_cluster.local_node import ADMIN_OFFSET, choose_admin_addresses
from kvorum._programs.local_cluster.processes import FREE_PORTS, free_ports
from tests.support.ports import PORTS, PortOwner

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets")


@pytest.fixture
def owner(monkeypatch: pytest.MonkeyPatch) -> Iterator[PortOwner]:
    with closing(PortOwner(recent=1)) as one:
        monkeypatch.setenv(VARIABLE, one.variables[VARIABLE])
        yield one


def test_a_port_stays_reserved_after_the_subprocess_that_chose_it() -> None:
    program = (
        "from kvorum._programs.local_cluster.processes import free_ports; print(*free_ports(1))"
    )
    port = int(subprocess.check_output([sys.executable, "-c", program]))
    assert port in PORTS
    assert not reserve(port)


def test_an_admin_port_is_reserved_and_avoids_reserved_ports() -> None:
    [taken] = free_ports(1)
    [address] = choose_admin_addresses([taken - ADMIN_OFFSET])
    admin = int(address.rpartition(":")[2])
    assert admin != taken
    assert not reserve(admin)


def test_only_old_and_unused_ports_are_released(owner: PortOwner) -> None:
    def held(*ports: int) -> list[int]:
        """Another test may reserve a released port at once, so `reserve` cannot show this."""
        owner.release_unused()
        return [port for port in ports if port in owner._reservations]

    restarted, old, recent = free_ports(3)
    with socket.create_server(("127.0.0.1", restarted)):
        assert held(restarted, old, recent) == [restarted, recent]
    assert not reserve(restarted)
    [newest] = free_ports(1)
    assert held(restarted, recent, newest) == [newest]


def test_without_an_owner_nothing_is_reserved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(VARIABLE)
    monkeypatch.delattr(socket, "AF_UNIX")
    assert free_ports(1)[0] in FREE_PORTS
