"""Which node should get the next call: the leader, or the follower that a busy leader has named.

The follower renews the advice while the leader is busy. Otherwise, the advice expires, and the next
call goes to the leader, which may repeat it.
"""

import math

from kvorum._base.network.cluster_view import ClusterView
from kvorum._base.network.endpoint import Health
from kvorum._base.network.relaying import ADVICE_SECONDS
from kvorum._base.platform.clocks import monotonic


class Advice:
    """Remembers which follower to use.

    This class does no I/O. Any thread may use it, because each change is a single assignment.
    """

    def __init__(self, cluster: ClusterView) -> None:
        self._endpoints = cluster.endpoints
        self._advised = ("", -math.inf)
        """The address of the follower, and when the advice expires."""

    def address(self) -> str:
        """Return the address of the follower that should get a call now. Empty: the leader."""
        address, until = self._advised
        return address if address and monotonic() < until and self._may_use(address) else ""

    def advise(self, address: str) -> None:
        """Record the follower that a node has named in `Leadership.read_from`, if any.

        Each session of a store can get another address. The first one stays until it expires.
        """
        if self._may_use(address) and self.address() in ("", address):
            self._advised = (address, monotonic() + ADVICE_SECONDS)

    def _may_use(self, address: str) -> bool:
        endpoint = self._endpoints.get(address)
        return endpoint is not None and endpoint.health is not Health.AVOIDED
