"""What the watches of one group and their streams share. It refers to neither of them."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any

from kvorum._transport.cluster.connections import Connections
from kvorumpb.v1.kv_pb2 import Reply


@dataclass(slots=True)
class WatchContext:
    group: int
    connections: Connections[Any]

    call: Callable[..., Awaitable[Reply]]
    """The method of the backend. A watch uses it to read the newest revision."""

    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)

    begun_at: float = -math.inf
    """When a node has last begun a watch, on the clock of the event loop."""

    silences: int = 0
    """How many silent nodes were left since the last progress report. Each doubles the patience,
    because the cause may be a large message on a slow link."""

    tasks: set[asyncio.Task[None]] = field(default_factory=set)
    """The tasks of the streams. Those of a closed stream run until they have freed its call."""

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task of a stream. It serves many callers, so it has the context of none."""
        task = self.loop.create_task(work, name="kvorum watch stream", context=Context())
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task
