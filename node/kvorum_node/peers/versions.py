"""Refuses peers that are too old for a rolling upgrade to this version."""

import re
from typing import Final

OLDEST_PEER: Final = "0.14.0"
"""The previous release."""


def why_too_old(name: str, version: str) -> str | None:
    """Why this node cannot work with a node of that version. None if it can."""
    if _numbers(version) >= _numbers(OLDEST_PEER):
        return None
    return (
        f"{name} is older than {OLDEST_PEER}, which a rolling upgrade needs. Upgrade all"
        f" nodes to {OLDEST_PEER} first, or stop all nodes and start the new version:"
        " docs/operations/upgrades.md#older-clusters"
    )


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
