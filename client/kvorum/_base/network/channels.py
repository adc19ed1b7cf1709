"""Creates gRPC channels to nodes. Only this module knows gRPC's channel options.

connect           creates a channel; `connect_blocking` one for a blocking stream
is_connected      waits for the connection of a channel
Channels          keeps one channel for each address, and replaces it if it has failed
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

import grpc.aio

from kvorum import limits
from kvorum._base.network.host_names import Addresses, is_ip_address, with_port
from kvorum._base.network.named_channel import NamedChannel
from kvorum._base.network.token_channel import TokenChannel
from kvorum._base.platform import forks, uninstrumented
from kvorum._base.platform.clocks import monotonic
from kvorum._base.platform.poller import check_poller, prepare_poller
from kvorum._base.security.connection import Security

type Dial = Callable[..., grpc.aio.Channel]
"""Replaces `connect` in the simulator. For sessions, a channel needs only `get_state`, `close`, and
`stream_stream` with the `SessionRpc` of _transport/session/stream.py."""

CONNECT_SECONDS: Final = 3.0
"""The timeout of the first attempt to connect. It is short, because a load balancer may have chosen
a frozen node, and because a fork waits for the attempt."""

MAX_CONNECT_SECONDS: Final = 20.0
"""The longest timeout of an attempt. A busy proxy or node can need seconds for the handshakes."""

MIN_REDIAL_SECONDS: Final = 0.1
MAX_REDIAL_SECONDS: Final = 1.0
REDIAL_GRACE_SECONDS: Final = 0.5
"""How long a channel is kept after the timeout of its attempt."""

RENEW_SECONDS: Final = 1.0
"""How often a connection that may lead to the wrong node is replaced."""

QUEUED_PING_TIMEOUT_MS: Final = 60_000
"""The timeout of a ping that can be queued behind data. Flow control allows about 5 MiB of such
data, which takes 42 s at 1 Mbit/s."""

_OPTIONS: Sequence[tuple[str, int]] = (
    ("grpc.max_send_message_length", limits.MAX_MESSAGE_BYTES),
    ("grpc.max_receive_message_length", limits.MAX_MESSAGE_BYTES),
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
    # data again, with growing pauses that would outlast a network partition. This includes the
    # first packet of a connection, whatever the timeout of the attempt is.
    ("grpc.keepalive_timeout_ms", 3_000),
)
"""The options that detect dead TCP connections. Unix sockets do not use them: the kernel reports
when the owner of a directory ends, and no other process can replace an owner that is only paused. A
ping timeout would only make its guests lose the answers to their calls."""


def connect(
    address: str,
    security: Security | None = None,
    *,
    for_uploads: bool = False,
    attempt_seconds: float = CONNECT_SECONDS,
    pause_seconds: float | None = None,
) -> grpc.aio.Channel:
    """Return a channel to host:port. It connects when it is first used.

    A channel `for_uploads` carries much data to a node that sends nothing in the meantime. It
    works on slow links, but needs 70 s to detect a frozen node.

    `attempt_seconds` is the timeout of an attempt to connect. A caller that replaces a failed
    channel after `pause_seconds` passes this time, and gRPC waits about twice as long before it
    dials again. Other channels try again several times a second.

    Raises:
        Closed: this process was forked while gRPC was running.
        KvorumError: this version of grpcio cannot be used here (grpc_version.py).
    """
    forks.check()
    check_poller()
    uninstrumented.check()

    def connect_to(addresses: Addresses) -> grpc.aio.Channel:
        return _connect_async(
            address,
            addresses,
            security,
            for_uploads=for_uploads,
            attempt_seconds=attempt_seconds,
            pause_seconds=pause_seconds,
        )

    if name := host_name_of(address):
        return cast("grpc.aio.Channel", NamedChannel(name, connect_to))
    return connect_to(())


def connect_blocking(
    address: str, addresses: Addresses, security: Security | None = None
) -> grpc.Channel:
    """Like `connect`, for the blocking API of gRPC. Each RPC needs `Security.metadata`.

    If `address` has a host name, `addresses` must have its IP addresses.
    """
    return _connect(
        address,
        addresses,
        security,
        uninstrumented.blocking_insecure_channel,
        uninstrumented.blocking_secure_channel,
    )


def host_name_of(address: str) -> str:
    """Return the name that must be resolved; "" for an IP address or a Unix socket."""
    host = address.rpartition(":")[0].strip("[]")
    return "" if address.startswith("unix:") or is_ip_address(host) else host


def _connect_async(
    address: str, addresses: Addresses, security: Security | None, **options: Any
) -> grpc.aio.Channel:
    prepare_poller()
    insecure, secure = uninstrumented.insecure_channel, uninstrumented.secure_channel
    channel = _connect(address, addresses, security, insecure, secure, **options)
    if security is None or not security.has_metadata:
        return channel
    spare = partial(_connect_async, address, addresses)
    return cast("grpc.aio.Channel", TokenChannel(channel, security, spare))


def _connect[C](
    address: str,
    addresses: Addresses,
    security: Security | None,
    insecure: Callable[..., C],
    secure: Callable[..., C],
    *,
    for_uploads: bool = False,
    attempt_seconds: float = CONNECT_SECONDS,
    pause_seconds: float | None = None,
) -> C:
    forks.check()
    target, credentials = (address, None) if security is None else security.route(address)
    pings = dict(_PING_OPTIONS)
    if for_uploads:
        pings["grpc.http2.ping_timeout_ms"] = QUEUED_PING_TIMEOUT_MS
    # gRPC's own attempts cannot be turned off. Their backoff must be short nevertheless: its
    # timer can outlive the channel, and a fork has to wait for it.
    max_pause_seconds = MAX_REDIAL_SECONDS if pause_seconds else MIN_REDIAL_SECONDS
    options: list[tuple[str, int | str]] = [
        *_OPTIONS,
        ("grpc.initial_reconnect_backoff_ms", int(2000 * (pause_seconds or MIN_REDIAL_SECONDS))),
        ("grpc.max_reconnect_backoff_ms", int(2000 * max_pause_seconds)),
        ("grpc.min_reconnect_backoff_ms", int(1000 * attempt_seconds)),  # This is the timeout.
        *(() if address.startswith("unix:") else pings.items()),
    ]
    if credentials is not None and security and (name := security.server_name(address)):
        options.append(("grpc.ssl_target_name_override", name))
    elif addresses:
        # TLS checks this name, and proxies route by it.
        options.append(("grpc.default_authority", target))
    if addresses:
        target = _target_of(addresses, target.rpartition(":")[2])
    if credentials is None:
        channel = insecure(target, options=options)
    else:
        channel = secure(target, credentials, options=options)
    forks.add_channel(channel, attempt_seconds)
    return channel


def _target_of(addresses: Addresses, port: str) -> str:
    """A target has one family. gRPC connects with IPv4 to an address that is mapped to IPv6."""
    if not any(":" in one for one in addresses):
        return "ipv4:" + ",".join(with_port(one, port) for one in addresses)
    mapped = (one if ":" in one else f"::ffff:{one}" for one in addresses)
    return "ipv6:" + ",".join(with_port(one, port) for one in mapped)


async def is_connected(channel: grpc.aio.Channel) -> bool:
    """Connect if necessary. Returns False if the latest attempt to connect has failed or hangs."""
    undecided = (grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING)
    if (state := channel.get_state()) in undecided:
        with suppress(TimeoutError, grpc.aio.AioRpcError):
            async with asyncio.timeout(MAX_CONNECT_SECONDS):
                if isinstance(named := cast("object", channel), NamedChannel):
                    channel = await named.resolved()
                while (state := channel.get_state(try_to_connect=True)) in undecided:
                    await channel.wait_for_state_change(state)
    return state is grpc.ChannelConnectivity.READY


def redial_seconds(failing_seconds: float) -> float:
    """Return the time between two attempts to connect to a node that has failed for so long."""
    return min(MIN_REDIAL_SECONDS + failing_seconds / 10, MAX_REDIAL_SECONDS)


@dataclass(slots=True)
class _Attempt:
    channel: grpc.aio.Channel
    began_at: float
    deadline: float
    failing_since: float | None
    """When the first of the attempts without success began. None after a success."""

    def next_timeout(self, now: float) -> float:
        """Return the timeout of the attempt that replaces this one."""
        if self.failing_since is None or now < self.deadline:
            return CONNECT_SECONDS
        return min(2 * (self.deadline - self.began_at), MAX_CONNECT_SECONDS)


class Channels:
    """Channels by address. A channel is created when it is first needed.

    Each attempt to connect has a new channel, which the next call after a failure creates. A node
    that no call needs is therefore hardly dialled. The pauses grow with the duration of the
    failure. The timeout doubles while attempts fail to connect within it. A quick failure, such as
    a refusal, resets it, because that is no sign of a slow connection.

    A new channel also resolves the host name again, so it finds a pod that has moved.

    A replaced channel has no connection. gRPC frees it when its last call has ended. `close` is not
    called on it, because it would examine all tasks of the process.
    """

    def __init__(
        self,
        security: Security | None = None,
        dial: Dial | None = None,
        *,
        for_uploads: bool = False,
    ) -> None:
        """Without `security`, connections are not encrypted. `connect` explains `for_uploads`."""
        self._for_uploads, self._connect = for_uploads, dial
        self._security = security
        self._version: object = None if security is None else security.version
        self._attempts: dict[str, _Attempt] = {}

    def to(self, address: str) -> grpc.aio.Channel:
        """Return the channel to host:port for a call that begins now. Do not store the channel.

        After certificates have changed, new calls use the new ones. Raises like `connect`.
        """
        if self._security is not None and self._security.version != self._version:
            self._version = self._security.version
            self._attempts.clear()
        last, now = self._attempts.get(address), monotonic()
        if last is None:
            return self._dial(address, now, CONNECT_SECONDS, failing_since=now)
        since = now if last.failing_since is None else last.failing_since
        # After a timeout, gRPC dials again at once. If that connection were never used, a load
        # balancer that takes turns could send all other attempts to the same frozen node.
        is_redialling = last.deadline <= now < last.deadline + REDIAL_GRACE_SECONDS
        if not is_redialling and now >= last.began_at + redial_seconds(now - since):
            state = last.channel.get_state()
            if state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                return self._dial(address, now, last.next_timeout(now), failing_since=since)
            if state is not grpc.ChannelConnectivity.CONNECTING:
                last.failing_since = None
        return last.channel

    def forget(self, address: str) -> None:
        """Let the next call use a new connection. Calls that have begun keep the old one.

        An attempt to connect continues. Otherwise, a slow connection would never be established.
        """
        last = self._attempts.get(address)
        if last is not None and last.channel.get_state() is grpc.ChannelConnectivity.READY:
            del self._attempts[address]

    def doubt(self, address: str) -> None:
        """Forget a connection that may lead to the wrong node, unless the connection is new.

        An outdated DNS answer can lead to a pod that has taken over the IP address of another one.
        The name is not resolved again while this connection works.
        """
        last = self._attempts.get(address)
        if last is not None and monotonic() >= last.began_at + RENEW_SECONDS:
            self.forget(address)

    async def finish_connecting(self) -> None:
        """Wait until each channel has connected or failed."""
        for attempt in tuple(self._attempts.values()):
            await is_connected(attempt.channel)

    async def close(self) -> None:
        """Close all channels. Unfinished calls are cancelled."""
        while self._attempts:
            await self._attempts.popitem()[1].channel.close()

    def _dial(
        self, address: str, now: float, seconds: float, *, failing_since: float
    ) -> grpc.aio.Channel:
        channel = (self._connect or connect)(
            address,
            self._security,
            for_uploads=self._for_uploads,
            attempt_seconds=seconds,
            pause_seconds=redial_seconds(now - failing_since),
        )
        self._attempts[address] = _Attempt(channel, now, now + seconds, failing_since)
        return channel
