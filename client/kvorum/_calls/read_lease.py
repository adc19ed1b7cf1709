"""Sends transactions with the consistency "lease", which nodes of older versions refuse.

This is about the read lease of the leader. leases.py has the leases of keys.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from kvorum.errors import InvalidArgument
from kvorumpb.v1.kv_pb2 import Call, Reply

_LINEARIZABLE_COMMITS: Final = 1_000
"""After a node has refused the consistency "lease", this many commits are sent as linearizable
ones. The store then tries "lease" again, because the nodes may have been upgraded."""


class ReadLeaseCommits:
    """Remembers for one store that its nodes have refused the consistency."""

    def __init__(self) -> None:
        self._linearizable_left = 0

    async def send(
        self, send: Callable[[Call, float], Awaitable[Reply]], call: Call, seconds: float
    ) -> Reply:
        """Send a transaction that only reads, as a linearizable one if necessary."""
        linearizable = Call()
        linearizable.txn.transaction.CopyFrom(call.txn.transaction)
        if self._linearizable_left > 0:
            self._linearizable_left -= 1
            return await send(linearizable, seconds)
        try:
            return await send(call, seconds)
        except InvalidArgument:
            reply = await send(linearizable, seconds)
        self._linearizable_left = _LINEARIZABLE_COMMITS
        return reply
