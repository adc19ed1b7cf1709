"""Several servers of one process share a port, but different processes do not."""

import socket

import pytest

from kvorum._base.network.port_claim import claim_port
from kvorum._programs.local_cluster.processes import free_ports
from tests.support.platforms import needs_linux


@pytest.fixture
def port() -> int:
    [port] = free_ports(1)
    return port


@needs_linux("abstract sockets")
def test_a_port_with_a_listener_is_taken(port: int) -> None:
    """Even if the listener uses SO_REUSEPORT."""
    with socket.create_server(("127.0.0.1", port), reuse_port=True):
        for host in ("127.0.0.1", "0.0.0.0", "localhost"):
            with pytest.raises(OSError, match="in use"):
                claim_port(host, port)
    claim_port("127.0.0.1", port).close()


@needs_linux("abstract sockets")
def test_two_nodes_that_start_at_the_same_time_do_not_share_a_port(port: int) -> None:
    """Neither node listens yet when the other one checks the port."""
    with claim_port("127.0.0.1", port), pytest.raises(OSError, match="in use"):
        claim_port("127.0.0.1", port)
    claim_port("127.0.0.1", port).close()


def test_a_foreign_address_is_refused(port: int) -> None:
    with pytest.raises(OSError):  # noqa: PT011 - its text depends on the system
        claim_port("192.0.2.1", port)
