"""Refuses peers that are too old for a rolling upgrade to this version."""

import re
from contextlib import suppress
from typing import Final

from kvorum.errors import FeatureUnavailable, KvorumError
from kvorum_node.peers.client import PeerClient
from kvorum_node.peers.security import PeerSecurity
from kvorum_node.raft.types import NodeId, node_name
from kvorumpb.v1.raft_pb2 import PeerHello

OLDEST_PEER: Final = "0.13.0"
"""The previous release."""


def why_too_old(name: str, version: str) -> str | None:
    """Why this node cannot work with a node of that version. None if it can."""
    if not version or _numbers(version) >= _numbers(OLDEST_PEER):
        return None
    return (
        f"{name} has version {version}, and a rolling upgrade needs {OLDEST_PEER}. Upgrade all"
        f" nodes to {OLDEST_PEER} first, or stop all nodes and start the new version:"
        " docs/operations/upgrades.md#older-clusters"
    )


async def check_version(hello: PeerHello, security: PeerSecurity | None) -> None:
    """Raise FeatureUnavailable if the sender of a hello is too old.

    If the version remains unknown, only the feature level decides. It keeps the states equal.
    """
    version = hello.version
    if not version and hello.address:
        with suppress(KvorumError):
            async with PeerClient(security=security) as peers:
                version = (await peers.status(hello.address)).version
    if why := why_too_old(node_name(NodeId(hello.sender)), version):
        raise FeatureUnavailable(why)


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
