"""Finds the nodes behind the host names in the setting `join`."""

import asyncio
import socket
from collections.abc import Iterable
from typing import Final

RESOLVE_SECONDS: Final = 1.0
"""The timeout for resolving one name."""


async def resolve(addresses: Iterable[str]) -> dict[str, str]:
    """Resolve the addresses, because a single name can stand for all nodes of the cluster.

    Returns each IP address and port with its host name. The nodes behind a name may belong to
    different clusters. A client that connects to the name would not notice that.
    """
    loop = asyncio.get_running_loop()
    resolved: dict[str, str] = {}
    for address in addresses:
        host, _, port = address.rpartition(":")
        try:
            async with asyncio.timeout(RESOLVE_SECONDS):
                found = await loop.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)
        except OSError:  # includes timeouts; the name may become known later
            found = []
        for family, *_, place in found:
            ip = f"[{place[0]}]" if family == socket.AF_INET6 else place[0]
            resolved.setdefault(f"{ip}:{port}", host)
    return resolved
