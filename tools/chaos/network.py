"""The interface between the faults and a network: the quality of each direction between two nodes.

There are two implementations. In `netns.py`, every node has its own network, and the kernel
drops packets. In `proxies.py`, all connections between nodes pass through this process. In both,
faults do not affect the connections of clients.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Protocol


@dataclass(frozen=True, slots=True)
class Quality:
    """The quality of the connection from one node to another."""

    blocked: bool = False
    loss: float = 0.0
    """The share of packets that is lost, from 0 to 1."""
    delay_ms: int = 0


BLOCKED: Final = Quality(blocked=True)

type Qualities = Mapping[tuple[str, str], Quality]
"""The quality by (sender, recipient). Missing directions have no faults."""


@dataclass(frozen=True, slots=True)
class Place:
    """The addresses of a node."""

    name: str
    address: str
    """The address that other nodes and clients use."""
    listen: str
    """The address on which the node listens. Faults do not affect connections to it."""
    prefix: tuple[str, ...] = ()
    """The beginning of a command that must run in the network of the node."""


class Network(Protocol):
    @property
    def kind(self) -> str:
        """The name of the network in the report."""
        ...

    @property
    def places(self) -> Mapping[str, Place]:
        """The places of all nodes by name, including those that are not members at the start."""
        ...

    @property
    def lacks_delay(self) -> str:
        """The reason why the network cannot delay packets. "" if it can."""
        ...

    async def set(self, qualities: Qualities) -> None:
        """Replace the qualities of all directions."""
        ...


def between(names: tuple[str, ...], others: tuple[str, ...]) -> dict[tuple[str, str], Quality]:
    """Block both directions between two sides."""
    return {
        pair: BLOCKED
        for name in names
        for other in others
        for pair in ((name, other), (other, name))
    }
