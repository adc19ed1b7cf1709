"""What decides whether a node needs `insecure`. The commands that print its start use it too."""

import ipaddress
from typing import Final

OPEN_WARNING: Final = "everybody who can connect to"
"""How the warning begins in the status of a node that lets all other machines in."""


def is_loopback(address: str) -> bool:
    """Whether only this machine can connect to the address, which is `host:port`."""
    return is_loopback_host(address.rpartition(":")[0].strip("[]"))


def is_loopback_host(host: str) -> bool:
    """Whether only this machine can connect to a server that listens on the name or IP address.

    `own_addresses` of network/host_names.py makes sure of that for `localhost`.
    """
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"
