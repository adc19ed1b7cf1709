"""Runs until a node is ready, and thereby permits the nodes to create an empty cluster: `READY`."""

import socket
import sys
import time


def resolves(name: str) -> bool:
    try:
        return bool(socket.getaddrinfo(name, None))
    except OSError:
        return False


if __name__ == "__main__":
    print("the nodes may create an empty cluster")
    while not resolves(sys.argv[1]):
        time.sleep(1)
    print("the cluster runs")
