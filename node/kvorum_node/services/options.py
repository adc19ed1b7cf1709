"""The options of all gRPC servers."""

from kvorum import limits
from kvorum._base.network.channels import QUEUED_PING_TIMEOUT_MS

SERVER_OPTIONS: list[tuple[str, int]] = [
    ("grpc.max_send_message_length", limits.MAX_MESSAGE_BYTES),
    ("grpc.max_receive_message_length", limits.MAX_MESSAGE_BYTES),
    ("grpc.http2.bdp_probe", 0),  # as in kvorum/_base/network/channels.py
    # gRPC buffers this much for each stream before the node reads it, outside of any budget.
    ("grpc.http2.lookahead_bytes", 256 * limits.KIB),
    # Refusing a unary call in Python costs almost as much as serving it. Under overload, gRPC
    # therefore ends the calls that have waited so many seconds to be accepted, as CANCELLED.
    ("grpc.server_max_unrequested_time_in_server", 2),
    ("grpc.keepalive_permit_without_calls", 1),
    # gRPC disconnects clients that ping an idle connection more often, and logs "too many pings".
    # kvorum clients ping every 10 s, so the default of 5 minutes is too long.
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
]
"""The options of every server. The server of a shared directory needs no pings in addition, because
the kernel reports when a guest ends."""

PEER_OPTIONS = {"grpc.http2.lookahead_bytes": 4 * limits.MIB}
"""A stream transfers at most this much per round trip. The peer port has only a few streams."""

PING_OPTIONS: list[tuple[str, int]] = [
    ("grpc.keepalive_time_ms", 10_000),
    # These pings only free the resources of frozen clients. The timeout is therefore generous: some
    # gRPC libraries do not answer while their program computes, and a ping waits behind a download.
    ("grpc.http2.ping_timeout_ms", QUEUED_PING_TIMEOUT_MS),
    ("grpc.keepalive_timeout_ms", 3_000),  # as in kvorum/_base/network/channels.py
]
"""The additional options of servers on TCP ports, which detect dead clients."""
