"""Opens the gRPC streams that the calling thread drives itself (_base/platform/grpc_stream.py)."""

from collections.abc import Sequence
from typing import Final

from kvorum._base.network.channels import connect_blocking, host_name_of
from kvorum._base.network.host_names import last_addresses
from kvorum._base.network.relaying import IS_OPTIONAL
from kvorum._base.platform.grpc_stream import BlockingChannel, BlockingStream, Unsupported
from kvorum._base.security.connection import Security
from kvorum._base.switches import BLOCKING_SESSIONS_VARIABLE, read_switch
from kvorum._transport.cluster.blocking_timer import BlockingTimer
from kvorum.errors import Unavailable

__all__ = ["BlockingChannel", "BlockingChannels", "BlockingStream", "Unsupported"]


class BlockingChannels:
    """The blocking channels of a store. A channel is closed together with its last stream."""

    def __init__(self, security: Security) -> None:
        self.timer: Final = BlockingTimer()
        self._security = security
        self._channels: dict[tuple[str, frozenset[str], object], BlockingChannel] = {}

    def open(
        self, address: str, method: str, metadata: Sequence[tuple[str, str | bytes]]
    ) -> BlockingStream:
        """Start an RPC, at the IP addresses that the other sessions of the store have found.

        Raises `Unsupported`, `InvalidToken`, `Unavailable`, or an error of `connect`.
        """
        if not read_switch(BLOCKING_SESSIONS_VARIABLE, default=True):
            raise Unsupported(f"{BLOCKING_SESSIONS_VARIABLE} is 0")
        metadata = (*metadata, IS_OPTIONAL, *self._security.metadata())
        name = host_name_of(address)
        addresses = last_addresses(name)
        if name and not addresses:
            raise Unavailable(f"{name} is not resolved yet")
        key = address, frozenset(addresses), self._security.version
        if key not in self._channels:
            channel = connect_blocking(address, addresses, self._security)
            self._channels[key] = BlockingChannel(channel)
        shared = self._channels[key]
        shared.streams += 1

        def release() -> None:
            shared.streams -= 1
            if not shared.streams:
                del self._channels[key]
                shared.close()

        return BlockingStream(shared, method, metadata, release)
