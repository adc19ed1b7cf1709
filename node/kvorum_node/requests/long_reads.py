"""Reads that need more than one slice: counts, large pages, and transactions that read much.

Together, they get one slice per iteration of the event loop. Their number is limited, because each
of them holds a part of its reply. A count by index can take minutes, so these counts have a limit
of their own, above which they are refused. Other reads wait without any data, and then start again.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Final

from kvorum import limits
from kvorum.errors import Overloaded
from kvorum_node.requests.admission import Admission
from kvorumpb.v1.kv_pb2 import Call

_POLL_SECONDS: Final = 0.005


def counts_by_index(call: Call) -> bool:
    return call.list.count and call.list.HasField("index")


class LongReads:
    """The long reads of one group."""

    def __init__(self, admission: Admission) -> None:
        """While the budget for replies is exhausted, only counts by index are admitted."""
        self._replies = admission.replies
        self._counts: set[asyncio.Task[None]] = set()
        self._others: set[asyncio.Task[None]] = set()
        self._postponed: deque[tuple[float, Callable[[], None]]] = deque()
        self._admitting: set[asyncio.Task[None]] = set()
        self._slices = admission.long_reads
        self.is_closed = False

    @property
    def has_room(self) -> bool:
        """Whether another read that is not a count by index may continue."""
        return len(self._others) < limits.MAX_LONG_LISTS and not self._replies.is_exhausted

    def require_room_for_count(self) -> None:
        """Raises Overloaded."""
        if len(self._counts) >= limits.MAX_LONG_LISTS:
            raise Overloaded(
                "the node has reached its limit for concurrent counts by index: retry later",
                limit="MAX_LONG_LISTS",
                maximum=limits.MAX_LONG_LISTS,
            )

    def start(self, read: Coroutine[Any, Any, None], *, is_count: bool) -> None:
        """Run a read, which must wait for `next_slice` before each of its slices."""
        _start(read, self._counts if is_count else self._others)

    async def next_slice(self) -> None:
        async with self._slices:
            await asyncio.sleep(0)

    def postpone(self, retry: Callable[[], None], *, deadline: float) -> None:
        """Call `retry` when there is room, after the deadline, or after `close`."""
        if not self._postponed:
            _start(self._admit(), self._admitting)
        self._postponed.append((deadline, retry))

    async def close(self) -> None:
        """Wait until all reads have noticed `is_closed`."""
        self.is_closed = True
        if tasks := self._counts | self._others | self._admitting:
            await asyncio.wait(tasks)

    async def _admit(self) -> None:
        """Retry one waiting read per iteration of the event loop, as long as there is room.

        A read whose client has disconnected uses no room, so the next read follows it.
        """
        now = asyncio.get_running_loop().time
        while self._postponed:
            deadline, retry = self._postponed[0]
            if self.has_room or self.is_closed or now() >= deadline:
                retry()
                self._postponed.popleft()
                if self._postponed:
                    await asyncio.sleep(0)
            else:
                await asyncio.sleep(_POLL_SECONDS)


def _start(work: Coroutine[Any, Any, None], tasks: set[asyncio.Task[None]]) -> None:
    task = asyncio.create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
