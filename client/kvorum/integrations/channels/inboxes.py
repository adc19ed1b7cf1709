"""The unread messages and the groups of the channels of one process. This module needs no store.

Rules:

- Any thread and any event loop may read a channel. A message leaves its inbox only when `take`
  returns it, so a cancelled reader loses none.
- A full inbox drops new messages, and delays no other one. The members of a group share the bytes
  of a message.
- A consumer of Channels creates its channel and reads it in one task. The socket is closed when
  this task has ended. `sweep` then removes it from its groups, even if the consumer has failed.
"""

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, Final

from kvorum.toolkit import Mutex

BURST_SECONDS: Final = 1.0
"""How long an inbox whose reader was waiting accepts messages beyond its capacity. After a
failover, many messages can arrive before the reader has had its turn."""

logger = logging.getLogger("kvorum.patterns")

type _Waiter = asyncio.Future[None]


@dataclass(slots=True, eq=False)
class _Inbox:
    capacity: int
    used_at: float
    messages: deque[tuple[float, bytes]] = field(default_factory=deque)
    """Each with the time at which it expires."""
    waiters: list[_Waiter] = field(default_factory=list)
    groups: dict[str, float] = field(default_factory=dict)
    """Each with the time at which the membership expires."""
    burst_until: float = 0.0
    creator: asyncio.Task[Any] | None = None
    is_socket: bool = False
    """Whether the last read began while the creator was running."""

    @property
    def is_closed(self) -> bool:
        has_ended = self.creator is not None and self.creator.done()
        return has_ended and self.is_socket and not self.waiters

    def drop_expired(self, now: float) -> None:
        while self.messages and self.messages[0][0] <= now:
            self.messages.popleft()


class Inboxes:
    def __init__(self, capacity: Callable[[str], int], expiry: float, group_expiry: float) -> None:
        self._capacity, self._expiry, self._group_expiry = capacity, expiry, group_expiry
        self._inboxes: dict[str, _Inbox] = {}
        self._groups: dict[str, set[_Inbox]] = {}
        self._failure: BaseException | None = None
        self._lock = Mutex()

    # Calls from the readers.

    def create(self, channel: str) -> None:
        with self._lock.held():
            self._inbox(channel).creator = asyncio.current_task()

    async def take(self, channel: str) -> bytes:
        """Wait for the next message. After the last one, raise the error of `fail`."""
        while True:
            with self._lock.held():
                inbox = self._inbox(channel)
                inbox.is_socket = inbox.creator is not None and not inbox.creator.done()
                inbox.drop_expired(inbox.used_at)
                if inbox.messages:
                    return inbox.messages.popleft()[1]
                if self._failure is not None:
                    raise self._failure.with_traceback(None)
                inbox.waiters.append(waiter := asyncio.get_running_loop().create_future())
            try:
                await waiter
            except asyncio.CancelledError:
                with self._lock.held(), suppress(ValueError):
                    inbox.waiters.remove(waiter)
                raise

    # Calls from the receiver.

    def send(self, channel: str, message: bytes) -> None:
        with self._lock.held():
            if self._deliver([self._inbox(channel)], message):
                logger.info("the channel %s is over capacity", channel)

    def group_send(self, group: str, message: bytes) -> None:
        with self._lock.held():
            now = monotonic()
            members = [one for one in self._groups.get(group, ()) if one.groups[group] > now]
            full = self._deliver(members, message)
        if full:
            logger.info("%s of %s channels over capacity in group %s", full, len(members), group)

    def group_add(self, group: str, channel: str) -> None:
        with self._lock.held():
            inbox = self._inbox(channel)
            inbox.groups[group] = inbox.used_at + self._group_expiry
            self._groups.setdefault(group, set()).add(inbox)

    def group_discard(self, group: str, channel: str) -> list[str]:
        """Return the group if it has lost its last member."""
        with self._lock.held():
            inbox = self._inboxes.get(channel)
            return self._leave(inbox, [group]) if inbox and group in inbox.groups else []

    def groups(self) -> list[str]:
        with self._lock.held():
            return list(self._groups)

    def sweep(self) -> list[str]:
        """Drop what has expired or is closed. Return the groups that are empty now."""
        now, emptied = monotonic(), list[str]()
        with self._lock.held():
            for channel, inbox in list(self._inboxes.items()):
                until = float("inf") if inbox.is_closed else now
                inbox.drop_expired(until)
                ended = [group for group, end in inbox.groups.items() if end <= until]
                emptied += self._leave(inbox, ended)
                # A closed inbox stays for a while, because a `group_add` may be on its way.
                is_empty = not (inbox.messages or inbox.waiters or inbox.groups)
                if is_empty and inbox.used_at + self._expiry <= now:
                    del self._inboxes[channel]
        return emptied

    def flush(self) -> None:
        with self._lock.held():
            self._groups.clear()
            for inbox in self._inboxes.values():
                inbox.messages.clear()
                inbox.groups.clear()

    def fail(self, error: BaseException) -> None:
        """Record that no further messages will arrive."""
        with self._lock.held():
            self._failure = error
            _wake(self._inboxes.values())

    def _inbox(self, channel: str) -> _Inbox:
        if (inbox := self._inboxes.get(channel)) is None:
            inbox = self._inboxes[channel] = _Inbox(self._capacity(channel), 0.0)
        inbox.used_at = monotonic()
        return inbox

    def _leave(self, inbox: _Inbox, groups: list[str]) -> list[str]:
        emptied = []
        for group in groups:
            del inbox.groups[group]
            self._groups[group].remove(inbox)
            if not self._groups[group]:
                del self._groups[group]
                emptied.append(group)
        return emptied

    def _deliver(self, inboxes: list[_Inbox], message: bytes) -> int:
        """Return how many inboxes were full."""
        now, full = monotonic(), 0
        expiring = now + self._expiry, message
        for inbox in inboxes:
            if inbox.waiters:
                inbox.burst_until = now + BURST_SECONDS
            if len(inbox.messages) >= inbox.capacity:
                inbox.drop_expired(now)
            if len(inbox.messages) < inbox.capacity or now < inbox.burst_until:
                inbox.messages.append(expiring)
            else:
                full += 1
        _wake(inboxes)
        return full


def _wake(inboxes: Iterable[_Inbox]) -> None:
    """Wake each event loop only once, because that costs a system call."""
    by_loop = defaultdict[asyncio.AbstractEventLoop, list[_Waiter]](list)
    for inbox in inboxes:
        while inbox.waiters:
            waiter = inbox.waiters.pop(0)
            by_loop[waiter.get_loop()].append(waiter)
    for loop, waiters in by_loop.items():
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(_resolve, waiters)


def _resolve(waiters: list[_Waiter]) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)
