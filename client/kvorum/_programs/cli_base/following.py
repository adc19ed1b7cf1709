"""Runs the commands that print until the user stops them."""

import asyncio
import errno
import os
import stat
import sys
from collections.abc import Callable, Coroutine, Iterable
from typing import TYPE_CHECKING, Any

import typer

from kvorum._base.platform import system
from kvorum._programs.cli_base.options import INTERRUPTED
from kvorum._programs.cli_base.store import with_store

if TYPE_CHECKING:
    from kvorum import KV


def follow(
    target: str | None,
    namespace: str | None,
    timeout: float,
    work: Callable[[KV], Coroutine[Any, Any, None]],
) -> None:
    """Run `work` until it ends, the user presses Ctrl-C, or the reader of the output has left."""

    async def until_pipe_closes(kv: KV) -> None:
        await until_first_ends([work(kv), _raise_when_pipe_closes()])

    try:
        with_store(target, namespace, timeout, until_pipe_closes, helper=True)
    except KeyboardInterrupt, asyncio.CancelledError:  # An interrupt can have both forms.
        raise typer.Exit(INTERRUPTED) from None


async def until_first_ends(work: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run the coroutines until one of them ends, and raise its error."""
    tasks = list(map(asyncio.create_task, work))
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        await next(task for task in tasks if task.done())
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _raise_when_pipe_closes() -> None:
    """Raise `BrokenPipeError` when stdout is a pipe whose reader has closed it.

    Writing to the pipe would also detect this, but the next change may be far in the future.
    """
    loop, gone = asyncio.get_running_loop(), asyncio.Event()
    output = _pipe()
    if output is None or not system.IS_LINUX:
        await gone.wait()
        return
    # The write end of a pipe never has data to read. On Linux, it becomes readable only when the
    # reader closes the pipe.
    loop.add_reader(output, gone.set)
    try:
        await gone.wait()
    finally:
        loop.remove_reader(output)
    raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))


def _pipe() -> int | None:
    """Return the file descriptor of stdout if it is a pipe."""
    try:
        output = sys.stdout.fileno()
    except OSError:  # stdout is not a file, for example in a test
        return None
    return output if stat.S_ISFIFO(os.fstat(output).st_mode) else None
