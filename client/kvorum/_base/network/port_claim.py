"""Reserves a port that several servers of this process share. Only for Linux.

The servers listen with SO_REUSEPORT. If another node or gateway listened at the same port, the
kernel would give some of the connections to it.
"""

import socket

from kvorum._base.network.host_names import own_addresses
from kvorum._base.platform import system


def claim_port(host: str, port: int) -> socket.socket:
    """Return a socket that keeps other nodes and gateways from the port until it is closed.

    Raises OSError if another process listens there, or if the host is not this machine.
    """
    claim = socket.socket(socket.AF_UNIX)
    try:
        # An abstract socket belongs to the network namespace, as the port does.
        claim.bind(f"\0kvorum/{host}:{port}")
        try_to_bind(host, port)
    except OSError:
        claim.close()
        raise
    return claim


def try_to_bind(host: str, port: int) -> None:
    """Check that the port is free.

    Raises OSError if a process listens there, or if no address of the host can be bound.
    """
    for address in own_addresses(host):
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            system.ignore_closed_connections(probe)
            if probe.family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind((address, port))
