"""What the groups of one cluster store share: the view of the cluster, and the connections.

Calls, calls to followers, watches and blocking sessions each have their own connections, so that
one kind cannot delay another. All of them are opened when they are first needed.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable
from typing import Final, Protocol

from kvorum._base.network.channels import Channels, Dial
from kvorum._base.network.cluster_identity import ClusterIdentity
from kvorum._base.network.cluster_view import ClusterView
from kvorum._base.security.connection import Security
from kvorum._transport.cluster.blocking_channels import BlockingChannels
from kvorum._transport.cluster.patience import Patience


class SharedChannels(Channels):
    """Channels that know which groups have streams on them."""

    def __init__(self, security: Security | None, dial: Dial | None) -> None:
        super().__init__(security, dial)
        self._streams: dict[str, Counter[int]] = {}

    def count_stream(self, address: str, group: int, change: int) -> None:
        """Count a stream of the group. `change` is 1 if it has begun, and -1 if it has ended."""
        streams = self._streams.setdefault(address, Counter())
        streams[group] += change
        if not streams[group]:
            del streams[group]

    def release(self, address: str, group: int) -> None:
        """Give up the connection, or the attempts to connect, unless other groups use the channel.

        Otherwise, the next stream would open a second connection to the same node.
        """
        if self._streams.get(address, Counter()).keys() <= {group}:
            self._attempts.pop(address, None)


class Group(Protocol):
    async def leave(self) -> None:
        """End all streams. Calls and watches wait until there are new streams."""

    async def close(self) -> None: ...


class Connections[G: Group]:
    """The channels of a store, and the backends that use them. Create it in their event loop."""

    def __init__(
        self, addresses: Iterable[str], security: Security | None, dial: Dial | None
    ) -> None:
        self.cluster: Final = ClusterView(addresses)
        self.patience: Final = Patience()
        self.security: Final = security or Security()
        self.identity: Final = ClusterIdentity()
        self.calls: Final = SharedChannels(security, dial)
        self.followers: Final = SharedChannels(security, dial)
        self.watches: Final = Channels(security, dial)
        self.blocking: Final = BlockingChannels(self.security)
        self.groups: Final[dict[int, G]] = {}
        """The open backends by their group IDs, except for that of `default`."""
        self.is_paused = False
        """True during a fork."""
        self.may_watch: Final = asyncio.Event()
        """Cleared during a fork."""
        self.may_watch.set()

    def note_answer(self, address: str, seconds: float) -> None:
        """Record that a node has answered after so many seconds. Any thread may call this."""
        self.cluster.endpoints[address].note_answer()
        self.patience.note_answer(seconds)

    async def disconnect(self, root: G) -> None:
        """Free all gRPC objects for a fork. Calls and watches wait for `reconnect`."""
        self.is_paused = True
        self.may_watch.clear()
        if self.groups:
            await asyncio.gather(*(group.leave() for group in (root, *self.groups.values())))
        else:
            await root.leave()
        await self.close_channels()

    def reconnect(self) -> None:
        self.is_paused = False  # The pace timer of a group runs if calls wait.
        self.may_watch.set()

    async def close_groups(self) -> None:
        await asyncio.gather(*(group.close() for group in self.groups.values()))

    async def close_channels(self) -> None:
        for channels in (self.watches, self.followers, self.calls):
            await channels.close()
