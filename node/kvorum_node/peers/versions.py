"""Refuses peers that are too old for a rolling upgrade to this version."""

import re
from typing import Final

OLDEST_PEER: Final = "0.14.0"
"""The previous release."""


def why_too_old(name: str, version: str) -> str | None:
    """Why this node cannot work with a node of that version. None if it can.

    `version` is empty for a hello of a node before 0.13.0.
    """
    if _numbers(version) >= _numbers(OLDEST_PEER):
        return None
    found = f"version {version}" if version else "an earlier version"
    return (
        f"{name} has {found}, and a rolling upgrade needs {OLDEST_PEER}. Upgrade all"
        f" nodes to {OLDEST_PEER} first, or stop all nodes and start the new version:"
        " docs/operations/upgrades.md#older-clusters"
    )


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
