"""The job of tools/bench/scenarios/jobs.py.

RQ imports this module again for each job, so it must not import kvorum.
"""

import socket
import time
from typing import Any


def run(port: int | None) -> None:
    """Do nothing. With a port: send the time of the start, and wait until the connection ends."""
    if port is not None:
        began = time.monotonic()
        with socket.create_connection(("127.0.0.1", port)) as connection:
            connection.sendall(repr(began).encode())
            connection.recv(1)


def handle(job: Any) -> None:
    """The same for a worker of kvorum."""
    run(job.value)
