"""Refuses the calls of a store that the body of one of its transactions makes or waits for.

Such a call only seems to be a part of the transaction. The commit would not check a read, and each
attempt would repeat a write.

A context variable has the open bodies, so the tasks and threads that a body starts inherit them.

| the caller                                     | its call                                      |
|------------------------------------------------|-----------------------------------------------|
| a task of the body's event loop, if awaited    | is refused                                    |
| a task of the body's event loop, if not so far | waits until the body has ended, or awaits it  |
| the body, and all else that has its context    | is refused                                    |

The call in the second row cannot be sent at once, because the body may await the task later, when
the task has ended already. Outside of a body, a call only reads the context variable.
"""

import asyncio
from collections.abc import Callable, Coroutine, Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import wraps
from inspect import iscoroutinefunction, markcoroutinefunction
from typing import Any, Final, cast

from kvorum._base.platform.clocks import monotonic
from kvorum._base.platform.primitives import running_loop
from kvorum._base.platform.process_stamp import ProcessStamp
from kvorum._base.threads.caller import enter_event_loop
from kvorum.errors import InvalidArgument

_FIRST_LOOK_SECONDS: Final = 0.001
_LAST_LOOK_SECONDS: Final = 0.1
"""asyncio does not report that a task is now awaited, so a waiting call has to look for that."""

_NO_EFFECT: Final = nullcontext()

_REFUSAL: Final = (
    "this call would be no part of the transaction whose body makes it or waits for it. Read with"
    " txn.get(), txn.list(), or get_from(txn) of a Counter or Collection. Write with txn.put(),"
    " txn.add(), txn.delete(), add_to(txn) of a Counter, or put_to(txn) of a Collection or Queue."
    " With asyncio, await the reads, and put_to of a Collection. A write happens at the commit, so"
    " it returns neither a sum nor an earlier value. If you need one, read it first, as in"
    " `number = counter.get_from(txn) + 1` before `counter.add_to(txn)`. Make all other calls, such"
    " as those of locks, limits and sessions, before or after run(). A logging handler or a signal"
    " handler makes its calls in `with kvorum.outside_transaction():`"
)

open_bodies: Final[ContextVar[tuple[Body, ...]]] = ContextVar("open_bodies", default=())
"""It can also have bodies that have ended, because a task can outlive the body that started it."""


class Body:
    """The `with` block in which one attempt runs the body of a transaction."""

    def __init__(self, scope: Hashable) -> None:
        self._scope: Hashable | None = scope
        """Identifies the store and the namespace. None after the end of the block."""
        self._task = _current_task()
        self._stamp = ProcessStamp()
        self._outer = tuple(body for body in open_bodies.get() if body._scope is not None)  # noqa: SLF001 - of this class
        self._ended: asyncio.Future[None] | None = None
        """The first call that waits for the end of the block creates it."""

    def __enter__(self) -> None:
        open_bodies.set((*self._outer, self))

    def __exit__(self, *_: object) -> None:
        self._scope = self._task = None
        if self._ended is not None and not self._ended.get_loop().is_closed():
            self._ended.set_result(None)
        if self in open_bodies.get():  # The garbage collector closes a coroutine in any context.
            open_bodies.set(self._outer)

    def delays(self, scope: Hashable) -> bool:
        """Return whether a call in this scope has to wait. Raise if it is a part of the body."""
        own = self._task
        if self._scope != scope or self._stamp.is_inherited():
            return False
        task = _current_task()
        if own is None or task is None or task.get_loop() is not own.get_loop():
            raise InvalidArgument(_REFUSAL)
        if _leads_to(own, asyncio.capture_call_graph(limit=0)):
            raise InvalidArgument(_REFUSAL)
        return True

    async def wait_for_end(self, seconds: float) -> None:
        """Return when the block has ended, or after this time."""
        self._ended = self._ended or asyncio.get_running_loop().create_future()
        await asyncio.wait([self._ended], timeout=seconds)


def delaying_body(scope: Hashable) -> Body | None:
    """Return a body for whose end the caller has to wait before it makes a call in this scope.

    Raises `InvalidArgument` if the caller is a part of a body with this scope.
    """
    return next((body for body in open_bodies.get() if body.delays(scope)), None)


async def wait_for_bodies(scope: Hashable, seconds: float) -> float:
    """Wait until `delaying_body` returns None, and return the rest of the time. Raises like it."""
    end, left, pause = monotonic() + seconds, seconds, _FIRST_LOOK_SECONDS
    while (body := delaying_body(scope)) is not None:
        await body.wait_for_end(min(pause, left))
        pause, left = min(2 * pause, _LAST_LOOK_SECONDS), round(end - monotonic(), 3)
        if left <= 0:  # The body seems to wait for the caller through an event or a queue.
            raise InvalidArgument(f"{_REFUSAL}. The body has not ended within {seconds:g} s")
    return left


def outside_transaction() -> AbstractContextManager[None]:
    """Allow calls of the store in this block, even if the body of a transaction runs it.

        class Counting(logging.Handler):
            def emit(self, record):
                with kvorum.outside_transaction():
                    kv.add(f"logged:{record.levelname}")

    The calls are no part of the transaction. The commit does not check what they read, and each
    attempt repeats what they write. This also applies to the tasks that the block starts.
    """
    return _without_bodies() if open_bodies.get() else _NO_EFFECT


@contextmanager
def _without_bodies() -> Iterator[None]:
    bodies = open_bodies.get()
    open_bodies.set(())
    try:
        yield
    finally:
        open_bodies.set(bodies)


def unguarded[F: Callable[..., Coroutine[Any, Any, Any]]](method: F) -> F:
    """Decorate a coroutine function, so that it runs in `outside_transaction`."""

    async def outside(*args: Any, **options: Any) -> Any:
        # Otherwise the block could begin in the context of a thread, and end in that of a task.
        await enter_event_loop()
        with outside_transaction():
            return await method(*args, **options)

    @wraps(method)
    def begin(*args: Any, **options: Any) -> Any:
        return outside(*args, **options) if open_bodies.get() else method(*args, **options)

    return cast("F", markcoroutinefunction(begin))


def unguarded_methods[C: type](kind: C) -> C:
    """Decorate a cache or flags, which nobody expects a commit to check.

    All public coroutine methods of the class become `unguarded`.
    """
    for name, method in list(vars(kind).items()):
        if iscoroutinefunction(method) and (name == "__aenter__" or not name.startswith("_")):
            setattr(kind, name, unguarded(method))
    return kind


def _leads_to(waiting: asyncio.Task[Any], graph: asyncio.FutureCallGraph | None) -> bool:
    """Whether the graph is that of this task, or of work that it awaits directly or indirectly."""
    return graph is not None and (
        graph.future is waiting or any(_leads_to(waiting, one) for one in graph.awaited_by)
    )


def _current_task() -> asyncio.Task[Any] | None:
    return None if running_loop() is None else asyncio.current_task()
