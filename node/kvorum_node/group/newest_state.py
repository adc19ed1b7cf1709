"""Waits until a node has applied all entries that were committed before."""

import asyncio
from contextlib import suppress
from typing import Final

from kvorum.errors import DeadlineExceeded, TooStale, Unavailable
from kvorum_node.group.group import Group
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.types import node_name

CATCH_UP_SECONDS: Final = 2.0

_LOOK_SECONDS: Final = 0.02


class LeaderCatchUp:
    """Tells whether a new leader has applied all entries of earlier leaders."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._term = 0

    def is_complete(self) -> bool:
        """Always true for followers."""
        raft = self._group.raft
        if raft.term == self._term or not isinstance(raft.role, Leader):
            return True
        if not raft.role.established or raft.log.term(self._group.machine.applied) != raft.term:
            return False
        self._term = raft.term
        return True


async def wait_for_newest_state(group: Group) -> None:
    """Return when the state contains every write that was acknowledged before this call.

    Raises:
        Unavailable: there is no leader, or this node lags too much.
    """
    now = asyncio.get_running_loop().time
    began = now()
    while True:
        if group.leads:
            await group.read(deadline=began + CATCH_UP_SECONDS)
            return
        with suppress(Unavailable, DeadlineExceeded):
            await group.read_on_any_node(deadline=began + CATCH_UP_SECONDS, once=True)
            return
        if now() - began > CATCH_UP_SECONDS:
            name = node_name(group.raft.node)
            raise TooStale(f"no majority has confirmed the leader of {name}, or {name} lags")
        await asyncio.sleep(_LOOK_SECONDS)
