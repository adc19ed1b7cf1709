"""Reserves the ports that are chosen during kvorum's own tests. Elsewhere, it does nothing.

For the system, a port is free until its node starts, and whenever the node is stopped. A test that
runs at the same time could choose it too. An abstract socket with the number of the port prevents
this, because only one process of the machine can bind it.

A command such as `kvorum cluster up` ends before its nodes. It therefore sends the socket to the
owner that VARIABLE names, which is the process of the test: see tests/support/ports.py.
"""

import errno
import os
import socket
from typing import Final

VARIABLE: Final = "_KVORUM_PORT_OWNER"
"""The abstract socket of the owner, the first port to choose from, and the end of these ports."""


def owner_ports() -> range | None:
    """Return the ports to choose from, or None if there is no owner."""
    words = os.environ.get(VARIABLE, "").split()
    return range(int(words[1]), int(words[2])) if words else None


def reserve(port: int) -> bool:
    """Reserve the port for the owner, if there is one. Returns False if it is already reserved."""
    if not (words := os.environ.get(VARIABLE, "").split()):
        return True
    with socket.socket(socket.AF_UNIX) as reservation, socket.socket(socket.AF_UNIX) as owner:
        try:
            reservation.bind(f"\0kvorum-tests/{port}")
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return False
            raise
        owner.setblocking(False)  # The owner accepts only between tests, so waiting would not end.
        try:
            owner.connect(f"\0{words[0]}")
        except ConnectionRefusedError:
            return True  # This process has its own network namespace, and so its own ports.
        # The system keeps the socket open while the message waits for the owner.
        socket.send_fds(owner, [str(port).encode()], [reservation.fileno()])
    return True
