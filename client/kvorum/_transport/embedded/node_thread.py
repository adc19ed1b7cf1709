"""Keeps the owner of a shared directory out of the event loop of the program.

The program can block its event loop: with a blocking store for the same directory, or with output
that nobody reads. An owner in that loop could then serve no guest, and the program would wait for
itself. The node therefore gets a thread of its own.

The backend stays in the event loop of the program, and the classes of this module take the place of
the node for it. Short reads need no thread switch, and a batch of calls needs two. A write that is
alone saves the two switches to the thread that syncs the log (`Driver.commit_alone`).

A store that has a thread anyway runs its node there, because blocking calls would otherwise need
two more switches. Functions in that thread must not block (`refuse_own_thread`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final
from weakref import WeakKeyDictionary

from kvorum import limits
from kvorum._base.platform import forks
from kvorum._base.platform.primitives import running_loop
from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum._base.protocol.status import to_status
from kvorum._base.threads.loop_thread import LoopThread
from kvorum._base.threads.opening import open_in
from kvorum._transport.embedded.feed import WatchStream
from kvorum._transport.pending import exceeds, is_write
from kvorum.errors import InvalidArgument, KvorumError, OutcomeUnknown, StorageError
from kvorum_node.embedded import EmbeddedGroup, EmbeddedNode
from kvorumpb.v1.kv_pb2 import Call, Reply
from kvorumpb.v1.watch_pb2 import WatchRequest, WatchResponse

type _Answer = Callable[[Sequence[Reply]], None]

_owned: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, Path]] = WeakKeyDictionary()
"""The directories whose nodes run in the event loops of their stores."""


async def own_in_thread[T](
    directory: Path,
    attempt: Coroutine[Any, Any, EmbeddedNode | T],
) -> EmbeddedNode | ThreadedNode | T:
    """Run an attempt to become the owner, in a new thread if this is a loop of the program."""
    if forks.has_own_thread(loop := asyncio.get_running_loop()):
        if isinstance(joined := await attempt, EmbeddedNode):
            _owned[loop] = directory.resolve()  # noqa: ASYNC240 - fast
        return joined
    thread = LoopThread()
    try:
        result = await open_in(thread, lambda: attempt)
    except BaseException:
        thread.stop()
        raise
    if isinstance(result, EmbeddedNode):
        return ThreadedNode(result, thread)
    thread.stop()
    return result


def refuse_own_thread(directory: Path) -> None:
    """Raise InvalidArgument if a call that blocks this thread would also block the owner."""
    if (loop := running_loop()) and loop in _owned and _owned[loop] == directory.resolve():
        raise InvalidArgument(
            f"this function runs in the event loop of the store that owns {directory}, so a"
            " blocking call would wait for itself: open that store with helper=True"
        )


class ThreadedGroup:
    """An `EmbeddedGroup` in another thread."""

    def __init__(self, group: EmbeddedGroup, thread: LoopThread) -> None:
        self._group = group
        self._thread = thread
        self._to_program = LoopThread(asyncio.get_running_loop()).call_soon
        self.reads, self.check_place, self.revision = group.reads, group.check_place, group.revision

    def dispatch(self, calls: Sequence[Call], answer: _Answer) -> None:
        self._thread.call_soon(self._dispatch, calls, partial(self._to_program, answer))

    def write_alone(self, _: Call) -> Reply | Declined:
        return DECLINED

    def open_watches(self) -> WatchStream:
        self.check_place()
        return _ThreadedStream(self._group, self._thread)

    def when_dropped(self, listener: Callable[[KvorumError], None]) -> Callable[[], None]:
        notify = partial(self._to_program, listener)
        removers: list[Callable[[], None]] = []
        self._thread.call_soon(lambda: removers.append(self._group.when_dropped(notify)))
        return partial(self._thread.call_soon, lambda: removers.pop()())  # noqa: PLW0108 - it is still empty

    def _dispatch(self, calls: Sequence[Call], answer: _Answer) -> None:
        try:
            is_alone = len(calls) == 1 and not exceeds(calls[0], limits.MAX_BATCH_BYTES)
            if is_alone and (reply := self._group.write_alone(calls[0])) is not DECLINED:
                reply.id = calls[0].id
                answer([reply])
            else:
                self._group.dispatch(calls, answer)
        except Exception as error:  # noqa: BLE001 - callers must not wait forever
            answer([Reply(id=call.id, error=to_status(_failure(call, error))) for call in calls])


class ThreadedNode(ThreadedGroup):
    """An `EmbeddedNode` in another thread, which ends with it."""

    def __init__(self, node: EmbeddedNode, thread: LoopThread) -> None:
        super().__init__(node, thread)
        self._node = node

    async def open_group(self, group_id: int) -> ThreadedGroup:
        group = await asyncio.wrap_future(self._thread.submit(self._node.open_group(group_id)))
        return ThreadedGroup(group, self._thread)

    async def close(self) -> None:
        closing = asyncio.wrap_future(self._thread.submit(self._node.close()))
        closing.add_done_callback(lambda _: self._thread.stop())
        await asyncio.shield(closing)


class _ThreadedStream:
    """A stream of watches in another thread. The first request opens it."""

    def __init__(self, group: EmbeddedGroup, thread: LoopThread) -> None:
        self._group = group
        self._thread = thread
        self._stream: WatchStream | None = None
        self._next: asyncio.Future[WatchResponse | None] | None = None
        """The pending read. It continues if its caller is cancelled, so that no change is lost."""

    async def handle(self, request: WatchRequest) -> None:
        await asyncio.shield(self._submit(lambda stream: stream.handle(request)))

    async def next(self) -> WatchResponse | None:
        waiting = self._next = self._next or self._submit(lambda stream: stream.next())
        await asyncio.wait([waiting])
        if self._next is not waiting:  # Another caller has received it.
            return WatchResponse()
        self._next = None
        return waiting.result()

    async def poll(self) -> WatchResponse | None:
        waiting = self._next = self._next or self._submit(lambda stream: stream.next())
        await self._submit(lambda _: asyncio.sleep(0))  # A read that need not wait ends first.
        return await self.next() if waiting.done() else WatchResponse()

    def close(self) -> None:
        async def close() -> None:
            self._opened().close()

        self._thread.post(close())

    def _submit[T](self, work: Callable[[WatchStream], Awaitable[T]]) -> asyncio.Future[T]:
        async def run() -> T:
            return await work(self._opened())

        return asyncio.wrap_future(self._thread.submit(run()))

    def _opened(self) -> WatchStream:
        """Return the stream, and open it if necessary. Only the node's thread may call this."""
        if self._stream is None:
            self._stream = self._group.open_watches()
        return self._stream


def _failure(call: Call, error: Exception) -> KvorumError:
    if isinstance(error, KvorumError):
        return error
    kind = OutcomeUnknown if is_write(call, call.WhichOneof("request") or "") else StorageError
    return kind(f"the store failed: {error}")
