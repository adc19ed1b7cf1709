"""Finds the nodes behind the host names in the setting `join`."""

import asyncio
from collections.abc import Iterable
from typing import Final

from kvorum._base.network import host_names

RESOLVE_SECONDS: Final = 1.0
"""The timeout for resolving one name."""


async def resolve(addresses: Iterable[str]) -> dict[str, str]:
    """Resolve the addresses, because a single name can stand for all nodes of the cluster.

    Returns each IP address and port with its host name. The nodes behind a name may belong to
    different clusters. A client that connects to the name would not notice that.
    """
    resolved: dict[str, str] = {}
    for address in addresses:
        host, _, port = address.rpartition(":")
        try:
            async with asyncio.timeout(RESOLVE_SECONDS):
                found = await host_names.resolve(host.strip("[]"))
        except OSError:  # includes timeouts; the name may become known later
            found = ()
        for ip in found:
            resolved.setdefault(host_names.with_port(ip, port), host)
    return resolved
