"""Tasks that run until their owner stops. If one of them fails, the node fails."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


async def cancel_tasks(*tasks: asyncio.Future[Any]) -> None:
    """Cancel the tasks, and wait until they have ended. Their errors are not raised."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


class BackgroundTasks:
    """The background tasks of a node, or of one of its replicas."""

    def __init__(self, node: str, *, fail: Callable[[Exception], None]) -> None:
        """`node` is the name of the node. `fail` is called with the exception that ends a task."""
        self._node = node
        self._fail = fail
        # A dict keeps the order, so that a simulation can be replayed.
        self._tasks: dict[asyncio.Task[None], None] = {}

    def start(self, work: Coroutine[Any, Any, None], name: str) -> None:
        task = asyncio.create_task(work, name=f"{self._node} {name}")
        self._tasks[task] = None
        task.add_done_callback(self._ended)

    async def cancel(self) -> None:
        """Cancel all tasks, and wait until they have ended."""
        await cancel_tasks(*self._tasks)

    def _ended(self, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception):
            self._fail(error)
