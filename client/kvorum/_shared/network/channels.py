"""Creates gRPC channels to nodes. Only this module knows gRPC's channel options.

connect           creates a channel; `connect_blocking` one for a blocking stream
is_connected      waits for the connection of a channel
Channels          keeps one channel for each address, and replaces it if it fails for long
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, TypeVar

import grpc.aio

from kvorum import limits
from kvorum._platform import forks, uninstrumented
from kvorum._platform.poller import prepare_poller
from kvorum.security.connection import Security

C = TypeVar("C")

FAILING_SECONDS: Final = 3.0
"""The timeout for an attempt to connect. A channel that fails for longer than this is replaced."""

RENEW_SECONDS: Final = 1.0
"""How often a connection that may lead to the wrong node is replaced."""

QUEUED_PING_TIMEOUT_MS: Final = 60_000
"""The timeout of a ping that can be queued behind data. Flow control allows about 5 MiB of such
data, which takes 42 s at 1 Mbit/s."""

_OPTIONS: Sequence[tuple[str, int]] = (
    ("grpc.max_send_message_length", limits.MAX_MESSAGE_BYTES),
    ("grpc.max_receive_message_length", limits.MAX_MESSAGE_BYTES),
    # Reconnects quickly to a restarted node. "min" is not a delay, but the timeout of an attempt.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.min_reconnect_backoff_ms", int(FAILING_SECONDS * 1000)),
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    # Measuring the bandwidth would need a ping for each message. This is about a quarter of the
    # cost of a small message.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 * limits.MIB),
    # Two stores in one process do not share connections.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    # Only this library knows which calls can be retried.
    ("grpc.enable_retries", 0),
)
_PING_OPTIONS: Sequence[tuple[str, int]] = (
    # Detects within 13 s that a node is frozen or unreachable, also on idle streams.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 3_000),
    ("grpc.http2.max_pings_without_data", 0),
    # Despite its name, this does not apply to pings. On Linux, it limits how long TCP sends lost
    # data again, with growing pauses that would outlast a network partition.
    ("grpc.keepalive_timeout_ms", 3_000),
)
"""The options that detect dead TCP connections. Unix sockets do not use them: the kernel reports
when the owner of a directory ends, and no other process can replace an owner that is only paused. A
ping timeout would only make its guests lose the answers to their calls."""


def connect(
    address: str, security: Security | None = None, *, for_uploads: bool = False
) -> grpc.aio.Channel:
    """Return a channel to host:port. It connects when it is first used.

    A channel `for_uploads` carries much data to a node that sends nothing in the meantime. It
    works on slow links, but needs 70 s to detect a frozen node.

    Raises:
        Closed: this process was forked while gRPC was running.
    """
    prepare_poller()
    return _connect(
        address,
        security,
        uninstrumented.insecure_channel,
        uninstrumented.secure_channel,
        for_uploads=for_uploads,
    )


def connect_blocking(address: str, security: Security | None = None) -> grpc.Channel:
    """Like `connect`, for the blocking API of gRPC."""
    return _connect(
        address,
        security,
        uninstrumented.blocking_insecure_channel,
        uninstrumented.blocking_secure_channel,
    )


def _connect(
    address: str,
    security: Security | None,
    insecure: Callable[..., C],
    secure: Callable[..., C],
    *,
    for_uploads: bool = False,
) -> C:
    forks.check()
    target, credentials = (address, None) if security is None else security.route(address)
    pings = dict(_PING_OPTIONS)
    if for_uploads:
        pings["grpc.http2.ping_timeout_ms"] = QUEUED_PING_TIMEOUT_MS
    options = [*_OPTIONS, *(() if address.startswith("unix:") else pings.items())]
    if security is None or credentials is None:
        channel = insecure(target, options=options)
    else:
        name = security.server_name(address)
        override = [("grpc.ssl_target_name_override", name)] if name else []
        channel = secure(target, credentials, options=[*options, *override])
    forks.add_channel(channel)
    return channel


async def is_connected(channel: grpc.aio.Channel) -> bool:
    """Connect if necessary. Returns False if the latest attempt to connect has failed or hangs."""
    undecided = (grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING)
    if (state := channel.get_state()) in undecided:
        with suppress(TimeoutError):
            async with asyncio.timeout(FAILING_SECONDS):
                while (state := channel.get_state(try_to_connect=True)) in undecided:
                    await channel.wait_for_state_change(state)
    return state is grpc.ChannelConnectivity.READY


class Channels:
    """Channels by address. A channel is created when it is first needed.

    If a host name cannot be resolved, for example that of a pod that is not running, gRPC increases
    the time between its attempts to two minutes. No option changes this, but a new channel resolves
    the name at once.

    A replaced channel has no connection. gRPC frees it when its last call has ended. `close` is not
    called on it, because it would examine all tasks of the process.
    """

    def __init__(self, security: Security | None = None, *, for_uploads: bool = False) -> None:
        """Without `security`, connections are not encrypted. `connect` explains `for_uploads`."""
        self._for_uploads = for_uploads
        self._security = security
        self._version: object = None if security is None else security.version
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._failing_since: dict[str, float] = {}
        self._created_at: dict[str, float] = {}

    def to(self, address: str) -> grpc.aio.Channel:
        """Return the channel to host:port for a call that begins now. Do not store the channel.

        After certificates have changed, new calls use the new ones. Raises like `connect`.
        """
        if self._security is not None and self._security.version != self._version:
            self._version = self._security.version
            self._channels.clear()
        channel = self._channels.get(address)
        if channel is None or self._fails_for_long(address, channel):
            channel = connect(address, self._security, for_uploads=self._for_uploads)
            self._channels[address], self._created_at[address] = channel, time.monotonic()
            self._failing_since.pop(address, None)
        return channel

    def forget(self, address: str) -> None:
        """Let the next call use a new connection. Calls that have begun keep the old one."""
        self._channels.pop(address, None)

    def doubt(self, address: str) -> None:
        """Forget a connection that may lead to the wrong node, unless the connection is new.

        An outdated DNS answer can lead to a pod that has taken over the IP address of another one.
        gRPC never resolves the name again while this connection works.
        """
        channel = self._channels.get(address)
        is_ready = channel is not None and channel.get_state() is grpc.ChannelConnectivity.READY
        if is_ready and time.monotonic() >= self._created_at[address] + RENEW_SECONDS:
            self.forget(address)

    async def finish_connecting(self) -> None:
        """Wait until each channel has connected or failed."""
        for channel in tuple(self._channels.values()):
            await is_connected(channel)

    async def close(self) -> None:
        """Close all channels. Unfinished calls are cancelled."""
        while self._channels:
            await self._channels.popitem()[1].close()

    def _fails_for_long(self, address: str, channel: grpc.aio.Channel) -> bool:
        if channel.get_state() is not grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            self._failing_since.pop(address, None)
            return False
        now = time.monotonic()
        return now >= self._failing_since.setdefault(address, now) + FAILING_SECONDS
