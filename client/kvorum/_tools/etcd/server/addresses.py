"""The addresses on which the gateway listens, and those that it tells its clients."""

import errno
import ipaddress
import re
import socket
from dataclasses import dataclass
from typing import Final, Self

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
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        ip = ip_of(self.host)
        return self.host == "localhost" if ip is None else ip.is_loopback

    @property
    def reachable(self) -> Address:
        """The address with the name of this machine in place of "all interfaces"."""
        ip = ip_of(self.host)
        return Address(socket.gethostname(), self.port) if ip and ip.is_unspecified else self

    def listen(self) -> socket.socket:
        """Return a listening socket. Port 0 selects a free port. Raises InvalidArgument."""
        is_v6 = ":" in self.host
        try:
            listener = socket.create_server(
                (self.host, self.port),
                family=socket.AF_INET6 if is_v6 else socket.AF_INET,
                dualstack_ipv6=self.host == "::" and socket.has_dualstack_ipv6(),  # as gRPC does
            )
        except (OSError, UnicodeError, TypeError) as error:  # the latter for malformed names
            reason = _REASONS.get(getattr(error, "errno", 0), str(error))
            raise InvalidArgument(f"cannot listen on {self}: {reason}") from None
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _TCP_OPTIONS.items():
            if hasattr(socket, name):
                listener.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        return listener


def host_of(header: str) -> str | None:
    """Return the name or IP address in a Host header; None if it is malformed."""
    match = _ADDRESS.fullmatch(header.lower())
    return None if match is None else match["v6"] or match["name"]


def ip_of(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
