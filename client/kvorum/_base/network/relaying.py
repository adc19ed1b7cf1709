"""Reaches a member through another node, if the client cannot use the address of the member.

This is the situation behind a port forward, NAT or a load balancer. The client names the member in
the metadata of an RPC, and the node that gets the RPC relays it (kvorum_node/services/relay.py).

Rule: the client tries the address of the member first, and uses it whenever it works.
"""

from typing import Final

from kvorum._base.security.connection import Security
from kvorum._base.security.diagnosis import find_tls_problem
from kvorum.errors import CertificateInvalid

MEMBER: Final = "kvorum-member"
"""Metadata key: the name of the member that has to answer the RPC."""

ACCEPTS_REDIRECTS: Final = ("kvorum-redirect", "true")
"""Metadata of a watch stream: a lagging or damaged follower may send the watches to the leader."""

WANTS_FORWARDING: Final = ("kvorum-forward", "true")
"""Metadata of a session: a follower forwards small writes to the leader. The client also works
without this session, so its connection is optional."""

ADVICE_SECONDS: Final = 2.0
"""How long a client follows the advice to call a follower (kv.proto: read_from)."""

IS_OPTIONAL: Final = ("kvorum-optional", "true")
"""Metadata of a session: the client also works without this connection, so a node with many
connections may refuse or close it."""

WANTS_SIGNS_OF_LIFE: Final = ("kvorum-signs-of-life", "true")
"""Metadata of an RPC whose pings a proxy or a relay may answer (kv.proto: next_bytes)."""

HEAD_START_SECONDS: Final = 0.1
"""How long the client waits for a member before it also tries a relay. A firewall that drops
packets causes no error, only this delay."""


def addressed_to(member: str) -> tuple[tuple[str, str], ...]:
    """Return the metadata of an RPC for this member. Without a name, any node answers the RPC."""
    return ((MEMBER, member),) if member else ()


async def accepts_tls(address: str, security: Security) -> bool:
    """Return whether the TLS settings of the client work at this address. True without TLS.

    Behind a proxy that terminates TLS, the settings are those for the proxy. gRPC must not try them
    on the members, because it writes each failed handshake to stderr.
    """
    if security.tls is None:
        return True
    reached_at, _ = security.route(address)
    name = security.server_name(address) or reached_at.rpartition(":")[0]
    try:
        return not await find_tls_problem(reached_at, security.tls.context(), name)
    except OSError, CertificateInvalid:
        return False
