"""Resolves host names as the system does.

gRPC never gets a host name, neither to connect nor to listen. Its own resolver merges the lines of
/etc/hosts that share a name, so it would use the addresses of other machines. It can be replaced
only for the whole process, which would affect the other users of gRPC.

resolve           returns the addresses of a name, without blocking the event loop
last_addresses    returns the result of the last `resolve`
own_addresses     returns the addresses on which a server listens
"""

import asyncio
import errno
import ipaddress
import socket
from contextlib import suppress
from typing import Final

from kvorum._base.platform.os_threads import OSThread
from kvorum._base.platform.primitives import getaddrinfo
from kvorum._base.protocol.exposure import is_loopback_host

type Addresses = tuple[str, ...]
"""IP addresses without brackets, in the order that the system prefers."""

_lookups: Final[
    dict[tuple[asyncio.AbstractEventLoop, str], asyncio.Future[Addresses | OSError]]
] = {}
"""The lookups in progress. Callers share them, so a slow resolver holds one thread for each name,
and its answer also serves a caller that has replaced an impatient one."""

_last: Final[dict[str, Addresses]] = {}


def is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def with_port(host: str, port: int | str) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def resolve(host: str) -> Addresses:
    """Return the addresses of the host. Raises OSError if it has none.

    The lookup has a thread of its own. In the default executor, it would wait behind the work of
    the program, and `asyncio.run` would wait for its end.
    """
    loop = asyncio.get_running_loop()
    lookup = _lookups.get((loop, host))
    if lookup is None:
        lookup = _lookups[loop, host] = loop.create_future()
        try:
            OSThread(lambda: _complete_lookup(loop, host), "kvorum resolver").start()
        except RuntimeError:  # The process is ending, or has too many threads.
            _complete_lookup(loop, host)
    found = await asyncio.shield(lookup)
    if isinstance(found, OSError):
        raise socket.gaierror(*found.args)  # A shared error would keep the frames of its callers.
    return found


def last_addresses(host: str) -> Addresses:
    """Return the last addresses that `resolve` has found in this process; nothing before that."""
    return _last.get(host, ())


def own_addresses(host: str) -> Addresses:
    """Return the addresses that a server binds to listen on the host. This can block.

    A name stands for those of its addresses that this machine has. `localhost` needs neither TLS
    nor credentials, so it stands only for loopback addresses, whatever the system answers.

    Raises OSError if no address remains.
    """
    if is_ip_address(host):
        return (host,)
    found = _look_up(host)
    if is_loopback_host(host):
        found = tuple(filter(is_loopback_host, found))
    if own := tuple(filter(_can_bind, found)):
        return own
    raise OSError(errno.EADDRNOTAVAIL, f"{host} has no address on which this machine can listen")


def preferred_address(addresses: Addresses) -> str:
    """Return the address for a server with one socket. More clients can use IPv4 than IPv6."""
    return min(addresses, key=lambda address: ":" in address)


def _look_up(host: str) -> Addresses:
    try:
        found = getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except UnicodeError:
        raise socket.gaierror(socket.EAI_NONAME, "the name is malformed") from None
    return tuple(dict.fromkeys(address[0] for *_, address in found))


def _complete_lookup(loop: asyncio.AbstractEventLoop, host: str) -> None:
    found: Addresses | OSError
    try:
        found = _last[host] = _look_up(host)
    except OSError as error:
        found = error.with_traceback(None)
    with suppress(RuntimeError):  # the event loop was closed
        loop.call_soon_threadsafe(_lookups.pop((loop, host)).set_result, found)


def _can_bind(address: str) -> bool:
    """A name can have an IPv6 address although the machine has no IPv6."""
    with (
        suppress(OSError),
        socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe,
    ):
        probe.bind((address, 0))
        return True
    return False
