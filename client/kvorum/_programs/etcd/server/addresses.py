"""The addresses on which the gateway listens, and those that it tells its clients."""

import errno
import ipaddress
import re
import socket
from dataclasses import dataclass
from typing import Final, Self

from kvorum._base.network.host_names import Addresses, own_addresses, preferred_address, with_port
from kvorum._base.protocol.exposure import is_loopback_host
from kvorum.errors import InvalidArgument

_ADDRESS: Final = re.compile(
    r"(?:\[(?P<v6>[0-9a-f:.]+)\]|(?P<name>[a-z0-9._-]{1,253}))(?::(?P<port>[0-9]{1,5}))?"
)
_REASONS: Final = {
    errno.EADDRINUSE: "the port is in use. Stop the other program, or choose another port",
    errno.EADDRNOTAVAIL: "this machine does not have the address",
    errno.EACCES: "this user may not use the port: choose one above 1023",
}
_TCP_OPTIONS: Final = {"TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 4}
"""The TCP keepalive options of a listening socket, which its connections inherit. They end the idle
watch of a client that has vanished after 50 s."""


@dataclass(frozen=True, slots=True)
class Address:
    host: str
    """A name in lower case, or an IP address without brackets."""
    port: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse HOST:PORT. Raises InvalidArgument."""
        match = _ADDRESS.fullmatch(text.lower())
        if match is None or match["port"] is None or int(match["port"]) > 65535:
            raise InvalidArgument(
                f"{text!r} is not HOST:PORT, such as 127.0.0.1:2379 or [::1]:2379"
            )
        return cls(match["v6"] or match["name"], int(match["port"]))

    def __str__(self) -> str:
        return with_port(self.host, self.port)

    @property
    def is_loopback(self) -> bool:
        return is_loopback_host(self.host)

    @property
    def reachable(self) -> Address:
        """The address with the name of this machine in place of "all interfaces"."""
        ip = ip_of(self.host)
        return Address(socket.gethostname(), self.port) if ip and ip.is_unspecified else self

    def resolve(self) -> Addresses:
        """Return the IP addresses on which to listen. Raises InvalidArgument."""
        try:
            return own_addresses(self.host)
        except OSError as error:
            raise self._cannot_listen(error) from None

    def listen(self, addresses: Addresses = ()) -> socket.socket:
        """Return a listening socket. Port 0 selects a free port. Raises InvalidArgument.

        `addresses` is the result of `resolve`, if the caller has it.
        """
        host = preferred_address(addresses or self.resolve())
        try:
            listener = socket.create_server(
                (host, self.port),
                family=socket.AF_INET6 if ":" in host else socket.AF_INET,
                dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6(),  # as gRPC does
            )
        except OSError as error:
            raise self._cannot_listen(error) from None
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _TCP_OPTIONS.items():
            if hasattr(socket, name):
                listener.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        return listener

    def _cannot_listen(self, error: OSError) -> InvalidArgument:
        reason = _REASONS.get(error.errno or 0, str(error))
        return InvalidArgument(f"cannot listen on {self}: {reason}")


def host_of(header: str) -> str | None:
    """Return the name or IP address in a Host header; None if it is malformed."""
    match = _ADDRESS.fullmatch(header.lower())
    return None if match is None else match["v6"] or match["name"]


def ip_of(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
