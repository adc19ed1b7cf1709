"""Runs work that has to be completed even if its caller is cancelled.

`finally` is not enough for this. The task may be cancelled while it waits there, and a cancel scope
of anyio, which Starlette uses, interrupts every `await` until the scope has ended.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any, Final

from kvorum._base.threads.transaction_guard import outside_transaction

_WAIT_SECONDS: Final = 2.0

_owners: Final[dict[asyncio.Task[Any], tuple[object, ...]]] = {}
"""The running work of all event loops. An event loop has only weak references to its tasks."""


async def clean_up[T](work: Coroutine[Any, Any, T], *owners: object) -> T:
    """Return the result of the work. If the caller is cancelled, the work continues without it."""
    return await asyncio.shield(start_clean_up(work, *owners))


def start_clean_up[T](work: Coroutine[Any, Any, T], *owners: object) -> asyncio.Task[T]:
    """Start the work. `running_for` finds it by each of its owners."""
    with outside_transaction():  # A body may release a lock that was acquired before it.
        task = asyncio.get_running_loop().create_task(work, name="kvorum clean-up")
    _owners[task] = owners
    task.add_done_callback(_owners.pop)
    return task


def running_for(owner: object) -> list[asyncio.Task[Any]]:
    """Return the work of this owner in the running event loop, except for the caller itself."""
    loop, caller = asyncio.get_running_loop(), asyncio.current_task()
    return [
        task
        for task, owners in _owners.copy().items()
        if owner in owners and task.get_loop() is loop and task is not caller
    ]


async def wait_briefly(tasks: list[asyncio.Task[Any]]) -> None:
    """Wait for a result of `running_for`, but not for the end of an outage."""
    if tasks:
        await asyncio.wait(tasks, timeout=_WAIT_SECONDS)
