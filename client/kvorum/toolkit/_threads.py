"""Runs the iterators of an asynchronous pattern for a thread, and the callbacks in this thread.

If a pattern awaits a function or an iterable of the user, it runs in the thread that has called the
pattern, because this thread only waits. `in_calling_thread` does the same for a plain function,
such as that of an update. Other functions (those of an index, and codecs) can run in the event
loop. There, a call of a store raises `InvalidArgument`.
"""

import asyncio
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
)
from contextlib import aclosing, suppress
from contextvars import ContextVar
from functools import partial
from itertools import chain
from typing import Any, Self, overload
from weakref import ref

from kvorum._base.platform.greenlets import caller_id, mailbox, starter
from kvorum._base.platform.primitives import RLock, call_locked, running_loop
from kvorum._base.platform.process_stamp import ProcessStamp
from kvorum._base.threads.caller import run_for, start_in_caller
from kvorum._base.threads.loop_thread import awaited_by
from kvorum._base.threads.together import stay_alone
from kvorum._base.threads.transaction_guard import open_bodies, outside_transaction
from kvorum._calls.deadline import Deadline
from kvorum.errors import Closed
from kvorum.kv import KV
from kvorum.sync import SyncKV
from kvorum.toolkit._batches import Batch, in_batches
from kvorum.toolkit._stores import thread_of, unwrap

_END = object()

_waiting: ContextVar[Callable[[], CallingThread | None]] = ContextVar(
    "_waiting", default=lambda: None
)
"""The thread that waits for a task. Other tasks inherit the value, and must ignore it. Timers
inherit it too, so the reference is weak: they must not keep a dropped store open."""


@overload
def iterate[T](kv: SyncKV, items: AsyncIterator[T]) -> Iterator[T]: ...


@overload
def iterate[T, R](
    kv: SyncKV, items: AsyncIterator[T], convert: Callable[[T, SyncKV], R]
) -> Iterator[R]: ...


def iterate(
    kv: SyncKV, items: AsyncIterator[Any], convert: Callable[[Any, SyncKV], Any] | None = None
) -> Iterator[Any]:
    """Take items from an asynchronous iterator in the event loop of the store, one at a time.

    `convert` creates an object for threads from an asynchronous one.

    If the caller stops early or is interrupted, the event loop closes the asynchronous generator.
    Waiting until it is freed is not enough: a stored traceback would keep the term of an election.
    """
    reading: list[asyncio.Task[Any] | None] = [None]

    async def next_item(_: KV) -> Any:
        reading[0] = asyncio.current_task()
        try:
            return await anext(items, _END)
        finally:
            reading[0] = None

    async def close() -> None:
        if reading[0] is not None:  # It was cancelled, and may return an item nevertheless.
            await asyncio.wait([reading[0]])
        if isinstance(items, AsyncGenerator):
            await items.aclose()

    try:
        while (item := kv.run(next_item)) is not _END:
            yield item if convert is None else convert(item, kv)
    except BaseException:
        thread_of(kv).post(close())
        raise


def iterate_ahead[T](kv: SyncKV, items: AsyncIterator[T]) -> Iterator[T]:
    """Like `iterate`, but take the items in batches, which is several times faster.

    Use it only if taking an item has no effect: the caller may never ask for it.
    """
    stamp = ProcessStamp()
    filling: asyncio.Task[bool]

    async def fill(batch: Batch[T]) -> bool:
        async for item in items:
            if not batch.add(item):
                return True
        return False

    def start(batch: Batch[T]) -> asyncio.Task[bool]:
        nonlocal filling
        filling = asyncio.create_task(fill(batch))
        return filling

    async def batches() -> AsyncIterator[tuple[list[T], bool]]:
        try:
            async with aclosing(in_batches(start)) as found:
                async for batch in found:
                    yield batch, not filling.done()
        finally:
            if isinstance(items, AsyncGenerator):
                await items.aclose()

    for batch, is_waiting in iterate(kv, batches()):
        yield from batch
        if is_waiting and stamp.is_inherited():  # Its task belongs to the event loop of the parent.
            raise Closed("this iterator was begun before a fork: begin a new one in this process")


async def prepared[T, R](
    items: Iterable[T] | AsyncIterable[T], prepare: Callable[[T], R], size_bytes: Callable[[R], int]
) -> AsyncIterator[R]:
    """Yield the result of `prepare` for each item.

    If the items come from `CallingThread.iterable`, that thread prepares them and passes the
    results on in batches, which is several times faster. The results must not share mutable data
    with the items, because an iterable can reuse an object. `size_bytes` limits a batch.
    """
    if isinstance(items, _ThreadItems):
        async with aclosing(items.batches(prepare, size_bytes)) as batches:
            async for batch in batches:
                for result in batch:
                    yield result
    elif isinstance(items, AsyncIterable):
        async for item in items:
            yield prepare(item)
    else:
        for item in items:
            yield prepare(item)


async def in_calling_thread[T](function: Callable[[], T], deadline: Deadline) -> T:
    """Call a plain function of the user, and return its result.

    If a thread waits for the current task in `CallingThread.run`, this thread runs the function.
    The task waits only until the deadline, and then raises `DeadlineExceeded`. A function that
    blocks would otherwise keep the turn of the task, and keep the store from closing.
    """
    thread = _waiting.get()()
    if thread is None or running_loop() is None or thread._task is not asyncio.current_task():  # noqa: SLF001 - a class of this module
        stay_alone()
        with outside_transaction():  # The user cannot know that the pattern runs a transaction.
            return function()
    return await thread._call(function, deadline)  # noqa: SLF001 - a class of this module


class CallingThread:
    """The thread that waits for one call of a pattern, and meanwhile runs functions of the user.

        thread = CallingThread(kv)
        thread.run(lambda _: cache.get_or_compute(key, thread.function(compute)))

    Such a function can block, and can use the store. A function that the pattern awaits after `run`
    has returned, for example to refresh a cache in the background, runs in a thread of its own.

    Args:
        variables: context variables that have the same value in such a function as in the
            coroutine that awaits it.
    """

    def __init__(self, kv: SyncKV, *variables: ContextVar[Any]) -> None:
        self._kv = kv
        self._variables = (*variables, awaited_by)
        self._requested = mailbox()
        self._start = starter("kvorum pattern")
        self._lock = RLock()
        self._has_left = self._has_items = False
        self._task: object = None
        """The task for which the thread waits in `run`."""

    @overload
    def function(self, function: None) -> None: ...

    @overload
    def function[**P, T](self, function: Callable[P, T]) -> Callable[P, Awaitable[T]]: ...

    def function[**P, T](self, function: Callable[P, T] | None) -> Callable[P, Awaitable[T]] | None:
        """Wrap a function, so that the event loop can await it while this thread runs it."""
        if not callable(function):  # None, or a wrong argument that the pattern refuses
            return function

        async def call(*args: P.args, **kwargs: P.kwargs) -> T:
            if not thread_of(self._kv).is_current:  # The work has begun in this thread.
                stay_alone()
                return function(*args, **kwargs)
            return await self._run_in_thread(lambda: function(*args, **kwargs))

        return call

    def iterable(self, items: object) -> Any:
        """Wrap an iterable, so that the event loop gets the items while this thread reads them.

        The event loop reads collections itself, because this does not block. `async for` takes one
        item at a time, and `prepared` takes batches.
        """
        if isinstance(items, Iterable) and not isinstance(items, Collection):
            self._has_items = True
            return _ThreadItems(items, self._run_in_thread)
        return items

    def run[T](self, work: Callable[[KV], Awaitable[T]], *, start_here: bool = False) -> T:
        """Like `SyncKV.run`, and run the functions that the work requests in this thread."""
        thread = thread_of(self._kv)
        if start_here and not thread.is_current:
            begun = work(unwrap(self._kv))
            if self._has_items:  # Only an event loop can close the generators that read them.
                return self.run(lambda _: begun)
            return start_in_caller(begun, lambda rest: self.run(lambda _: rest))

        async def begin(kv: KV) -> T:
            self._task = asyncio.current_task()
            _waiting.set(ref(self))
            try:
                return await work(kv)
            finally:
                self._task = None
                self._has_left = True  # A later function must not delay the calling thread.

        stay_alone()
        token = awaited_by.set((*awaited_by.get(), thread))
        try:
            running = run_for(caller_id(), partial(begin, unwrap(self._kv)))
            return thread.call(running, self._requested)
        finally:
            awaited_by.reset(token)
            self._leave()

    async def _call[T](self, function: Callable[[], T], deadline: Deadline) -> T:
        def unless_left() -> T:
            if self._has_left:  # No other thread may run the function.
                raise RuntimeError("the calling thread was interrupted")
            return function()

        answer = self._run_in_thread(unless_left)
        try:
            while not answer.done():
                await asyncio.wait([answer], timeout=deadline.left())
            return answer.result()
        finally:
            answer.cancel()

    def _leave(self) -> None:
        call_locked(self._lock, setattr, self, "_has_left", True)
        while not self._requested.empty():
            if callable(requested := self._requested.get()):  # Otherwise it is the late result.
                self._start(requested)

    def _run_in_thread[T](self, function: Callable[[], T]) -> asyncio.Future[T]:
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[T] = loop.create_future()
        values = {variable: variable.get() for variable in self._variables}
        if not open_bodies.get():  # The pattern may have left a body that the thread is still in.
            values[open_bodies] = ()

        def report(complete: Callable[[Any], object], outcome: object) -> None:
            with suppress(RuntimeError):  # the store was closed
                loop.call_soon_threadsafe(lambda: None if answer.done() else complete(outcome))

        def run_function() -> None:
            if not answer.cancelled():
                tokens = [variable.set(value) for variable, value in values.items()]
                try:
                    report(answer.set_result, function())
                except BaseException as error:  # raised where the result is awaited
                    if not (isinstance(error, Exception) or self._has_left):
                        report(answer.cancel, None)  # Other callers must not get the interruption.
                    report(answer.set_exception, _awaitable(error))
                    if not isinstance(error, Exception):
                        raise  # such as KeyboardInterrupt, which has to end this thread too
                finally:
                    for token in tokens:
                        token.var.reset(token)

        with self._lock:
            has_left = self._has_left
            if not has_left:
                self._requested.put(run_function)
        if has_left:
            self._start(run_function)
        return answer


class _ThreadItems[T]:
    """An iterable that only the calling thread reads. Even `iter` can query a database."""

    def __init__(
        self, items: Iterable[T], run: Callable[[Callable[[], Any]], asyncio.Future[Any]]
    ) -> None:
        self._items = chain(items)  # It calls `iter` when the first item is taken.
        self._run = run

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        item: T = await self._run(partial(next, self._items, _END))
        if item is _END:
            raise StopAsyncIteration
        return item

    def batches[R](
        self, prepare: Callable[[T], R], size_bytes: Callable[[R], int]
    ) -> AsyncGenerator[list[R]]:
        def fill(batch: Batch[R]) -> bool:
            for item in self._items:
                result = prepare(item)
                if not batch.add(result, size_bytes(result)):
                    return True
            return False

        return in_batches(lambda batch: self._run(partial(fill, batch)))


def _awaitable(error: BaseException) -> Exception:
    """Return the error, or another one if it would be lost in the event loop or would end it."""
    if isinstance(error, Exception) and not isinstance(error, StopIteration):
        return error
    raised = RuntimeError(f"a function of the caller has raised {error.__class__.__name__}")
    raised.__cause__ = error
    return raised
