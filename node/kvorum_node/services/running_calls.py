"""The unary calls that a node has to answer before it closes its ports.

A gRPC server that stops ends its running calls as UNAVAILABLE. A retry policy repeats them, so a
write would be applied twice. The server ends the calls that it has not accepted yet as CANCELLED. A
peer that has forwarded such a write cannot know that it was not applied.
"""

import asyncio
from typing import Any, Final

from kvorum_node.services.session import ServerSession

_PAUSE_SECONDS: Final = 0.005
_QUIET_PAUSES: Final = 20
"""After this many pauses without a forwarded call, the peers are assumed to know the new leaders.
There are several short pauses because, on a busy machine, one long pause could pass without the
event loop accepting a waiting call."""


class RunningCalls:
    def __init__(self) -> None:
        self.tasks: Final = set[asyncio.Task[Any]]()
        """The task of each running call. `finish` removes a task before it cancels it."""
        self.peer_sessions: Final = set[ServerSession]()
        """The sessions on which other nodes forward their unary calls to this node."""
        self.is_called_by_peers = False
        """Set for each forwarded call that arrives. Only `finish` resets it."""

    async def finish(self, seconds: float) -> None:
        """Wait until the calls have ended, and peers forward no more. New calls must be refused.

        After `seconds`, the remaining calls are cancelled, and answer with an error.
        """
        now = asyncio.get_running_loop().time
        deadline, accepted = now() + seconds, set(self.tasks)
        self.is_called_by_peers = True
        while accepted & self.tasks or (self.is_called_by_peers and now() < deadline):
            if now() >= deadline:
                for task in accepted & self.tasks:
                    self.tasks.remove(task)
                    task.cancel()
            self.is_called_by_peers = False
            for _ in range(_QUIET_PAUSES):
                await asyncio.sleep(_PAUSE_SECONDS)
            self.is_called_by_peers |= any(one.has_calls for one in self.peer_sessions)
