"""Checks who can use the node, and reports what its operator should know about that.

Beyond loopback, a node needs TLS (config.py), and enforces access control (access/authorizer.py),
unless it has the setting `insecure`. The status then lists what is missing.
"""

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from kvorum._base.network.cluster_client import ClusterClient
from kvorum._base.protocol.exposure import OPEN_WARNING
from kvorum.errors import KvorumError
from kvorum_node.config import NodeConfig
from kvorum_node.node import Node
from kvorum_node.observability.security_status import SecurityStatus
from kvorum_node.process.certificates import NodeCertificate
from kvorumpb.v1.access_pb2 import GetCallerRequest, GetCallerResponse

GUIDE = "docs/operations/security.md"
_NO_ACCESS_CONTROL: Final = "no_access_control"
_DAY_SECONDS: Final = 24 * 3600
_RETRY_SECONDS: Final = 1.0
_ASK_SECONDS: Final = 5.0

logger = logging.getLogger("kvorum.node")


class OpenCluster(KvorumError):
    """The other members serve callers without credentials, and this node would refuse them."""

    reason = "OPEN_CLUSTER"


class _Members(ClusterClient):
    async def checks_credentials(self, address: str) -> bool | None:
        """Whether the node at the address enforces access control; None if it does not answer."""
        try:
            caller = await self._call(
                address,
                "GetCaller",
                GetCallerRequest(),
                GetCallerResponse,
                service="Access",
                timeout=_ASK_SECONDS,
            )
        except KvorumError:
            return None
        return caller.enabled


async def refuse_open_cluster(node: Node, config: NodeConfig) -> None:
    """Raise OpenCluster if this node would lock out the present clients of its cluster.

    A rolling update then stops at its first node, while the other nodes continue to serve.
    """
    if not config.requires_credentials or node.replica.authorizer.rules.is_enabled_by_cluster:
        return

    members = node.replica.group.addresses
    others = [members[one] for one in members if one != node.id] if members else config.join
    async with _Members(security=config.peer_security) as client:
        answers = await asyncio.gather(*map(client.checks_credentials, others))
    if False in answers and True not in answers:
        raise OpenCluster(
            "its cluster has no access control, so other machines could read and change all data."
            f" Either give the clients tokens, and run `kvorum auth enable` ({GUIDE}), or accept"
            " this with KVORUM_INSECURE=on or `--insecure on`"
        )


def security_status(
    node: Node, config: NodeConfig, certificate: NodeCertificate | None
) -> SecurityStatus:
    """Return the functions that the status and the metrics of the node call."""
    return SecurityStatus(
        warnings=partial(find_warnings, node, config, certificate),
        certificate_expiry=lambda: (
            0.0 if certificate is None else certificate.expires_at.timestamp()
        ),
    )


def find_warnings(
    node: Node, config: NodeConfig, certificate: NodeCertificate | None
) -> Mapping[str, str]:
    """Return the current warnings by kind."""
    warnings: dict[str, str] = {}
    if not config.is_loopback:
        if certificate is None:
            warnings["plaintext"] = (
                f"{node} accepts connections from other machines without TLS: {GUIDE}"
            )
        elif not config.is_tls_required:
            warnings["plaintext"] = f"{node} also accepts connections without TLS: {GUIDE}"
        # A node that has applied nothing does not know the rules of its cluster yet.
        if node.replica.group.machine.applied and not node.replica.authorizer.rules.enabled:
            warnings[_NO_ACCESS_CONTROL] = (
                f"{OPEN_WARNING} {node} may read and change all data: {GUIDE}"
            )
    if certificate is None and node.replica.authorizer.rules.enabled:
        warnings["no_tls"] = (
            f"access control is enabled, but {node} has no TLS certificate. Tokens are only sent"
            f" over TLS, so nobody can use it: {GUIDE}"
        )
    if certificate is not None and certificate.warning:
        warnings["certificate"] = certificate.warning
    return warnings


async def warn_daily(node: Node, security: SecurityStatus) -> None:
    """Log the warnings now and once a day."""
    while True:
        for kind, warning in security.warnings().items():
            if kind != _NO_ACCESS_CONTROL:
                logger.warning("%s", warning)
        with suppress(TimeoutError):
            async with asyncio.timeout(_DAY_SECONDS):
                await _warn_if_open(node, security)
                await asyncio.Event().wait()


async def _warn_if_open(node: Node, security: SecurityStatus) -> None:
    """Log a warning if other machines can connect while access control is disabled.

    This waits for the newest rules first, because a node that joins or restarts may lack them.
    """
    is_current = False
    while not node.replica.group.machine.applied:  # noqa: ASYNC110 - the warning is not urgent
        await asyncio.sleep(_RETRY_SECONDS)
    while warning := security.warnings().get(_NO_ACCESS_CONTROL):
        if is_current:
            logger.warning("%s", warning)
            return
        try:
            await node.replica.authorizer.catch_up()
            is_current = True
        except KvorumError:
            await asyncio.sleep(_RETRY_SECONDS)
