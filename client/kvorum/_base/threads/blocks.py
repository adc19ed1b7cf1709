"""Runs the `with` block of a thread on an asynchronous context manager, such as a lock.

A signal handler can raise an exception between any two instructions of the main thread: Ctrl-C, or
the time limit of a task queue. The event loop may then have acquired a lock, although the block
never begins. The exception can also arrive before the first instruction of `__exit__`, where no
`try` can catch it. In both cases, the event loop would renew the lock forever.

A `with` statement looks up `__exit__` before it calls `__enter__`, and keeps the result until the
statement ends, in whatever way. `exit_method` therefore returns a new object for each lookup. If
this object is freed while the block is open, the event loop ends the block.
"""

import asyncio
import weakref
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from functools import partial
from types import TracebackType
from typing import Any, Final, cast

from kvorum._base.platform.greenlets import caller_id
from kvorum._base.platform.process_stamp import ProcessStamp
from kvorum._base.threads.caller import run_for
from kvorum._base.threads.loop_thread import LoopThread
from kvorum._base.threads.together import stay_alone

_looked_up: Final[ContextVar[Callable[[], Any]]] = ContextVar("_looked_up", default=lambda: None)
"""A weak reference to the result of the caller's last lookup of an `__exit__`."""


class Block:
    """One block. A block that was not entered can be left: `ExitStack` calls the two methods of a
    class separately."""

    def __init__(self, thread: LoopThread, manager: AbstractAsyncContextManager[Any, Any]) -> None:
        self.manager: Final = manager
        self._thread = thread
        self._caller = caller_id()
        self._stamp = ProcessStamp()
        self._is_open = True
        """Whether `__aexit__` still has to be called."""
        self._entering: asyncio.Task[Any] | None = None
        self._statement: object = None
        """The weak reference whose callback ends the block."""

    def enter(self, statement: Callable[[], object] | None = None) -> Any:
        """Enter the block. It ends at the latest when the result of `statement` is freed."""
        stay_alone()  # In a batch, the call could wait for a lock that the same batch has acquired.
        self._is_open = False
        if statement is not None:
            self._statement = weakref.ref(statement(), self._abandon)
        try:
            return self._thread.call(run_for(self._caller, self._enter))
        except BaseException:
            self._abandon()
            raise

    def leave(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> Any:
        """Leave the block, and return the result of `__aexit__`."""
        if self._stamp.is_inherited():  # The lock or job belongs to the parent process.
            return None
        try:
            leaving = partial(self._leave, kind, error, traceback)
            result = self._thread.call(run_for(self._caller, leaving))
        except BaseException:
            self._abandon()
            raise
        # Python ignores exceptions in the callback, so it would swallow that of a signal handler.
        self._statement = None
        return result

    def _abandon(self, _: object = None) -> None:
        if not self._stamp.is_inherited():
            self._thread.post(run_for(self._caller, self._clean_up))
        self._statement = None

    async def _enter(self) -> Any:
        self._entering = asyncio.current_task()
        try:
            entered = await self.manager.__aenter__()
        finally:
            self._entering = None
        self._is_open = True
        return entered

    async def _leave(self, *outcome: Any) -> Any:
        self._is_open = False
        return await self.manager.__aexit__(*outcome)

    async def _clean_up(self) -> None:
        # The task that enters the block was cancelled, but may still succeed, so wait for it.
        if self._entering is not None:
            await asyncio.wait([self._entering])
        if self._is_open:
            await self._leave(KeyboardInterrupt, KeyboardInterrupt(), None)


def enter[T](thread: LoopThread, manager: AbstractAsyncContextManager[T, Any]) -> T:
    """Enter an asynchronous context manager in the event loop. Call this in `__enter__`."""
    statement = _looked_up.get()
    # No variable may refer to the result of the lookup: a stored traceback would keep it alive.
    block: Block | None = getattr(statement(), "args", [None])[0]
    if block is None or block.manager is not manager:
        entered: T = Block(thread, manager).enter()
    else:
        _looked_up.set(lambda: None)
        entered = block.enter(statement)
    return entered


def exit_method[F: Callable[..., Any]](function: F) -> F:
    """Decorate `__exit__`, so that a block also ends if Ctrl-C prevents the call of `__exit__`.

    The object needs the attributes `_kv`, its `SyncKV`, and `_inner`, its asynchronous context
    manager. A `with` statement then leaves `_inner` without running the decorated function.
    """
    return cast("F", _ExitMethod(function))


class _ExitMethod:
    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function

    def __get__(self, instance: Any, owner: type | None = None) -> Callable[..., Any]:
        if instance is None:
            return self._function
        # Unlike a bound method, a partial stays alive during its call, but is not in its frame.
        ending = partial(Block.leave, Block(instance._kv._thread, instance._inner))  # noqa: SLF001 - see `exit_method`
        _looked_up.set(weakref.ref(ending))
        return ending
