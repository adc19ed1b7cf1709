"""The nodes of a cluster, and the choice among them for calls, watches and administration.

A store has one view for all its groups, calls and watches, and a `ClusterAdmin` has one too. The
view begins with the target, and grows by the members that the nodes name. The client therefore
finds the cluster even after all nodes of its target have been replaced.

An address of the target that no member has is an *entrance*: a port forward, a load balancer, or
just another name of a node. Each connection to an entrance may reach another node.

This module does no I/O. Its users open the streams, and report what the nodes have answered.
"""

from collections import defaultdict
from collections.abc import Collection, Container, Iterable
from random import SystemRandom
from typing import Final, NamedTuple

from kvorum._base.network.endpoint import Endpoint, Health


class Route(NamedTuple):
    """How a client reaches a node."""

    address: str
    """Where the client connects."""
    member: str = ""
    """The member to which the node there relays (relaying.py). Empty: it answers itself."""


class ClusterView:
    """The addresses of the target and of the members."""

    def __init__(self, target: Iterable[str]) -> None:
        addresses = list(target)
        self.target: Final = frozenset(addresses)
        self.endpoints: Final = {address: Endpoint() for address in addresses}
        """By address. Entries are only added."""
        self.has_used_relay = False
        """True if a node has answered through another one."""
        self.routes: Final[dict[str, Route]] = {}
        """The routes that have worked in the last survey, by the address that it has reported."""
        self._ranks = defaultdict[str, float](SystemRandom().random)
        """A random order of the addresses, so that clients with the same target spread evenly."""
        self._has_watched = False

    @property
    def members(self) -> list[str]:
        """The addresses of the present members."""
        known = self.endpoints.items()
        return [address for address, one in known if one.is_member and not one.has_left]

    @property
    def has_entrance(self) -> bool:
        return any(endpoint.is_entrance for endpoint in self.endpoints.values())

    def add_member(self, address: str) -> None:
        """Record the address of one member that a node has named, such as the leader."""
        endpoint = self.endpoints.setdefault(address, Endpoint())
        endpoint.is_member, endpoint.has_left = True, False

    def set_members(self, addresses: Collection[str]) -> None:
        """Record the complete list of members that a node has reported.

        An empty list is ignored, because it comes from a node that is still joining.
        """
        if addresses:
            for endpoint in self.endpoints.values():
                endpoint.has_left = endpoint.is_member
            for address in addresses:
                self.add_member(address)

    def is_out_of_reach(self, endpoint: Endpoint) -> bool:
        """Return whether this is a member whose address probably does not work for this client."""
        if endpoint.is_proven or not endpoint.is_member:
            return False
        return self.has_used_relay or self.has_entrance

    def needs_tls_check(self, address: str) -> bool:
        """Return whether the TLS settings may be only those for a proxy, and not for this node."""
        is_known = self.endpoints[address].is_proven or address in self.target
        return not is_known and self.has_entrance

    def within_reach(self) -> list[str]:
        """Return the addresses that probably work. There is at least one.

        Former members are avoided, because a machine that is switched off costs a timeout.
        """
        usable = [key for key, one in self.endpoints.items() if not self.is_out_of_reach(one)]
        return [address for address in usable if not self.endpoints[address].has_left] or usable

    # The choices.

    def order_for_calls(self) -> list[str]:
        """Return the order in which to ask all nodes for the leader."""
        return sorted(self.endpoints, key=self._ranks.__getitem__)

    def routes_to_member(self, member: str, connected: Container[str]) -> list[Route]:
        """Return the relays to try for a member that does not answer at its address."""
        known = self.endpoints.items()
        return [Route(key, member) for key, one in known if one.was_reached and key in connected]

    def choose_for_watch(self, tried: set[str], replicas: Container[str]) -> str:
        """Return one of the healthiest nodes, first among `replicas`.

        All nodes are tried before one is tried again. The first watch of a store prefers a node
        that has answered, in the order of the leader search. A random one would mostly be the
        leader. Later watches also use unknown nodes, so that they spread over the cluster.
        """
        addresses = self.within_reach()
        untried = [address for address in addresses if address not in tried]
        if not untried:
            tried.clear()
        likely = [address for address in untried if address in replicas]
        health = {one: self.endpoints[one].health for one in likely or untried or addresses}
        if not self._has_watched:
            self._has_watched = True
            return min(health, key=lambda one: (health[one], self._ranks[one]))
        acceptable = max(min(health.values()), Health.UNKNOWN)
        return SystemRandom().choice([one for one in health if health[one] <= acceptable])

    def has_alternative(self, address: str) -> bool:
        """Return whether there is another node that may answer."""
        others = (self.endpoints[other] for other in self.within_reach() if other != address)
        return any(other.health is not Health.AVOIDED for other in others)

    def route_to_leader(self, leader: str, address: str, *, named_by: str) -> Route:
        """Return the route to a leader that the node at `named_by` has named."""
        return Route(address) if address in self.within_reach() else Route(named_by, leader)

    def route_to(self, address: str) -> Route:
        """Return the route for a call of an administrator to the node with this address."""
        return self.routes.get(address, Route(address))
