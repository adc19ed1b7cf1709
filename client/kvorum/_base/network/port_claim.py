"""Reserves a port that several servers of this process share. Only for Linux.

The servers listen with SO_REUSEPORT. If another node or gateway listened at the same port, the
kernel would give some of the connections to it.
"""

import errno
import socket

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

    A host name can have an IPv6 address although the machine has no IPv6. gRPC then uses the other
    addresses.
    """
    failure: OSError | None = None
    bound = 0
    for family, kind, protocol, _, address in socket.getaddrinfo(
        host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    ):
        try:
            with socket.socket(family, kind, protocol) as probe:
                system.ignore_closed_connections(probe)
                if family == socket.AF_INET6:
                    probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                probe.bind(address)
                bound += 1
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise
            failure = error
    if failure is not None and not bound:
        raise failure
