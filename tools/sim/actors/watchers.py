"""Simulated watchers. Each one follows keys at changing nodes, and its updates are checked.

Watcher    the client: it begins at a node, and continues at another one if it gets no messages, or
           at random times. It sends the revision after which it continues
Stream     one stream: a WatchStream of the node's hub, whose messages pass through the network one
           at a time, as fast as the watcher reads them
Heard      checks the updates: the watcher must get every change of its keys once, in order, and in
           complete revisions, as in the model. The only exception is COMPACTED
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Final

from google.rpc.status_pb2 import Status

from kvorum._base.protocol.status import from_status, to_status
from kvorum.errors import Compacted, FutureRevision, KvorumError
from kvorum_node.raft.types import GroupId, NodeId, node_name
from kvorumpb.v1.command_pb2 import KeyRange, Record
from kvorumpb.v1.watch_pb2 import (
    BeginWatch,
    Change,
    Changes,
    RequestProgress,
    WatchRequest,
    WatchResponse,
    WatchUpdate,
)
from tools.model.store import EXPIRE, PUT, Cell, Happened, Model, within
from tools.sim.checks.oracle import Oracle
from tools.sim.world.host import Host
from tools.sim.world.network import Network
from tools.sim.world.process import Process
from tools.sim.world.scheduler import MILLISECOND, Scheduler

PATIENCE_TICKS: Final = 40
"""The time without a message, even one about progress, after which a watcher leaves a node."""
WATCH: Final = 7
"""The ID of every watch, because each stream has only one."""


class Heard:
    """The updates of one watcher from all nodes."""

    def __init__(self, who: str, begin: BeginWatch, oracle: Oracle) -> None:
        self.through: int | None = None
        """The watcher has all changes up to this revision. None before the watch has begun."""
        self._who = who
        self._begin = begin
        self._oracle = oracle
        self._parts: list[Change] = []
        self._revision = 0

    def begins(self, after: int | None, revision: int) -> None:
        if after is not None and revision != after:
            self._report(f"begins after {revision}, and was to begin after {after}")
        self.through = revision
        self.breaks()

    def breaks(self) -> None:
        """The stream has ended. Parts of an incomplete revision will be sent again."""
        self._parts, self._revision = [], 0

    def changes(self, told: Changes) -> None:
        if self._parts and told.revision != self._revision:
            self._report(f"revision {self._revision} ends in the middle, with {told.revision}")
            return
        self._revision = told.revision
        for change in told.changes:
            if not change.continued:
                self._parts.append(change)
            elif self._parts:
                _append(self._parts[-1], change)
            else:
                self._report(f"is told of {told.revision} by the end of a change alone")
                return
        if not told.partial:
            changes, self._parts = self._parts, []
            self._is_whole(told, changes)

    def progress(self, revision: int) -> None:
        if self.through is None or revision < self.through or self._parts:
            self._report(f"is told of progress to {revision}, and was at {self.through}")
            return
        self._is_complete_before(revision + 1)
        self.through = revision

    def ends_compacted(self, oldest: int) -> None:
        if self.through is not None and not self.through < oldest <= self._model.oldest_revision:
            self._report(
                f"was at {self.through} and is told that {oldest} is the oldest revision; it is"
                f" {self._model.oldest_revision}"
            )

    @property
    def newest(self) -> int:
        return self._model.revision

    @property
    def _model(self) -> Model:
        return self._oracle.model

    def _is_whole(self, told: Changes, changes: list[Change]) -> None:
        revision = told.revision
        if self.through is None or not self.through < revision <= self._model.revision:
            self._report(f"is told of {revision} after {self.through}")
            return
        self._is_complete_before(revision)
        self.through = revision
        expected = self._wanted(revision)
        if len(expected) != len(changes) or not all(
            map(self._fits, expected, _sorted(changes), strict=False)
        ):
            self._report(f"is told of {revision} as {_sorted(changes)}, not {expected}")

    def _is_complete_before(self, revision: int) -> None:
        assert self.through is not None
        for between in range(self.through + 1, min(revision, self._model.revision + 1)):
            if missed := self._wanted(between):
                self._report(f"is told of {revision} and has missed {missed} at {between}")
                return

    def _wanted(self, revision: int) -> list[Happened]:
        begin = self._begin
        is_watched = _selected(begin)
        left_out = {
            kind
            for kind, out in zip(
                (PUT, "delete", EXPIRE),
                (begin.no_puts, begin.no_deletes, begin.no_expiries),
                strict=True,
            )
            if out
        }
        events = [
            event
            for event in self._model.events[revision]
            if event.kind not in left_out and is_watched(event.key)
        ]
        return sorted(events, key=lambda event: (event.key, event.kind != EXPIRE))

    def _fits(self, event: Happened, change: Change) -> bool:
        kind = Change.Kind.Value(event.kind.upper())
        previous = event.previous if self._begin.previous else None
        return (
            (change.kind, change.key) == (kind, event.key)
            and self._is(event.key, event.cell, change.record, there=change.HasField("record"))
            and self._is(event.key, previous, change.previous, there=change.HasField("previous"))
        )

    def _is(self, key: bytes, cell: Cell | None, told: Record, *, there: bool) -> bool:
        if cell is None or not there:
            return cell is None and not there
        expected = cell.record(key, keys_only=self._begin.keys_only)
        expected.expire_time_ms = told.expire_time_ms
        return told == expected and self._oracle.was_to_expire(
            key, cell.revision, told.expire_time_ms
        )

    def _report(self, what: str) -> None:
        self._oracle.report(f"watch: {self._who} {what}")


class Watcher:
    def __init__(
        self,
        number: int,
        *,
        scheduler: Scheduler,
        network: Network,
        hosts: dict[NodeId, Host],
        oracle: Oracle,
        random: Random,
        tick_us: int,
        note: Callable[..., None],
        asks: bool,
    ) -> None:
        """With `asks`, it requests the progress after some messages."""
        self._asks = asks
        self.number = number
        self.counts: Counter[str] = Counter()
        self.begin = draw(random)
        self.begin.progress_interval_ms = max(100, 5 * tick_us // MILLISECOND)
        self.heard = Heard(f"w{number}", self.begin, oracle)
        self.scheduler = scheduler
        self.network = network
        self.random = random
        self.note = note
        self.tick_us = tick_us
        self.active = True
        self._group = oracle.group
        self._hosts = hosts
        self._stream: Stream | None = None
        self._after: int | None = 0 if random.random() < 0.5 else None
        self._heard_us = 0
        self._restlessness = random.choice((0.0, 0.02, 0.1))
        self._slowness_us = random.choice((0, 0, tick_us, 10 * tick_us))
        scheduler.after(random.randint(0, 30 * tick_us), self._connect)

    @property
    def link(self) -> int:
        """The end of the watcher on the network. Clients have higher numbers."""
        return -100 - self.number

    def hurry(self) -> None:
        """Read fast, and do not change the node at random times any more."""
        self._restlessness, self._slowness_us = 0.0, 0

    def hears(self, stream: Stream, response: WatchResponse) -> bool:
        """Process a message. Returns whether the watcher still uses this stream."""
        if stream is not self._stream:
            return False
        self._heard_us = self.scheduler.now_us
        for update in response.updates:
            if not self._take(stream, update):
                return False
        if self.random.random() < self._restlessness:
            self.counts["moved"] += 1
            self._leave()
            return False
        return True

    def rest_us(self) -> int:
        return self.random.randint(0, self._slowness_us) if self._slowness_us else 0

    def _connect(self) -> None:
        if not self.active:
            return
        if not self._hosts:
            self.scheduler.after(self.tick_us, self._connect)
            return
        host = self._hosts[self.random.choice(sorted(self._hosts))]
        request = BeginWatch()
        request.CopyFrom(self.begin)
        after = self._after if self.heard.through is None else self.heard.through
        if after is not None:
            request.after_revision = after
        self._after = after
        self.note("watcher", self.number, "begins at", node_name(host.node), "after", after)
        self.counts["begun"] += 1
        self._stream = Stream(self, host, self._group, request, asks=self._asks)
        self._stream.open()
        self._heard_us = self.scheduler.now_us
        self.scheduler.after(PATIENCE_TICKS * self.tick_us, self._look, self._stream)

    def _look(self, stream: Stream) -> None:
        if stream is not self._stream:
            return
        until_us = self._heard_us + PATIENCE_TICKS * self.tick_us
        if self.scheduler.now_us < until_us:
            self.scheduler.after(until_us - self.scheduler.now_us, self._look, stream)
            return
        self.counts["heard nothing"] += 1
        self._leave()

    def _leave(self) -> None:
        stream, self._stream = self._stream, None
        self.heard.breaks()
        if stream is not None:
            stream.hang_up()
        self.scheduler.after(self.random.randint(0, 5 * self.tick_us), self._connect)

    def _take(self, stream: Stream, update: WatchUpdate) -> bool:
        self.note("watcher", self.number, "hears", update.WhichOneof("update"))
        match update.WhichOneof("update"):
            case "begun":
                self.heard.begins(self._after, update.begun.revision)
            case "changes":
                self.counts["changes"] += 1
                self.counts["parts"] += update.changes.partial
                self.heard.changes(update.changes)
            case "progress":
                self.counts["progress"] += 1
                self.heard.progress(update.progress.revision)
            case _:
                self._ends(update.ended)
                return False
        return True

    def _ends(self, status: Status) -> None:
        error = from_status(status)
        self.counts[type(error).__name__] += 1
        if isinstance(error, Compacted):
            self.heard.ends_compacted(error.oldest_revision)
            self.heard.through = None
            self._after = error.oldest_revision if self.random.random() < 0.7 else None
        elif isinstance(error, FutureRevision) and self.heard.through is None:
            self._after = None
        self._leave()


class Stream:
    def __init__(
        self,
        watcher: Watcher,
        host: Host,
        group: GroupId,
        request: BeginWatch,
        *,
        asks: bool = False,
    ) -> None:
        self._asks = asks
        self._group = group
        self._watcher = watcher
        self._host = host
        self._request = request
        self._process: Process | None = None
        self._serving: asyncio.Task[None] | None = None
        self._taken: asyncio.Future[None] | None = None

    def open(self) -> None:
        there = (self._watcher.link, self._host.node)
        self._watcher.network.send(there, self._request, self._accept, once=True)

    def hang_up(self) -> None:
        """Close the stream. The node notices this after a random time."""
        delay_us = self._watcher.random.randint(0, self._watcher.network.late_us)
        self._watcher.scheduler.after(delay_us, self._end)

    def _accept(self, request: BeginWatch) -> None:
        process = self._process = self._host.process
        if process is not None:
            process.call(self._begin, process, request)

    def _begin(self, process: Process, request: BeginWatch) -> None:
        self._serving = process.loop.create_task(self._serve(process, request), name="watch")

    async def _serve(self, process: Process, request: BeginWatch) -> None:
        """Like WatchService: the next message is created when the last one was read."""
        try:
            if not process.node.router.serves(self._group):
                raise process.node.router.redirect(self._group)
            stream = process.node.replicas[self._group].watches.open_stream()
        except KvorumError as error:
            ended = WatchUpdate(watch_id=WATCH, ended=to_status(error))
            await self._write(process, WatchResponse(updates=[ended]))
            return
        try:
            await stream.handle(WatchRequest(begin=request))
            while (response := await stream.next()) is not None:
                await self._write(process, response)
                if self._asks and self._watcher.random.random() < 0.3:
                    asked = RequestProgress(watch_id=WATCH, revision=self._watcher.heard.newest)
                    await stream.handle(WatchRequest(progress=asked))
        finally:
            stream.close()

    async def _write(self, process: Process, response: WatchResponse) -> None:
        self._taken = asyncio.get_running_loop().create_future()
        back = (self._host.node, self._watcher.link)
        if not process.dead:
            self._watcher.network.send(back, response, self._arrive, once=True)
        await self._taken

    def _arrive(self, response: WatchResponse) -> None:
        if self._watcher.hears(self, response):
            self._watcher.scheduler.after(self._watcher.rest_us(), self._wake)

    def _wake(self) -> None:
        if self._process is not None:
            self._process.call(self._was_taken)

    def _was_taken(self) -> None:
        if self._taken is not None and not self._taken.done():
            self._taken.set_result(None)

    def _end(self) -> None:
        process, serving = self._process, self._serving
        if process is not None and serving is not None and not serving.done():
            process.call(serving.cancel)


def draw(random: Random) -> BeginWatch:
    """Create a random selection of keys and kinds of changes."""
    begin = BeginWatch(
        watch_id=WATCH,
        previous=random.random() < 0.6,
        keys_only=random.random() < 0.2,
    )
    match random.randrange(5):
        case 0:
            begin.key = random.choice((b"a", b"x"))
        case 1:
            begin.prefix = random.choice((b"x", b""))
        case 2:
            begin.range.CopyFrom(KeyRange(start=b"b", end=random.choice((b"", b"y"))))
        case _:
            pass
    if random.random() < 0.3:
        left_out = random.choice(("no_puts", "no_deletes", "no_expiries"))
        setattr(begin, left_out, True)
    return begin


def _selected(begin: BeginWatch) -> Callable[[bytes], bool]:
    match begin.WhichOneof("selection"):
        case "key":
            return begin.key.__eq__
        case "prefix":
            return lambda key: key.startswith(begin.prefix)
        case "range":
            return within(begin.range)
        case _:
            return lambda key: True


def _sorted(changes: list[Change]) -> list[Change]:
    """Sort by key, and an expiry before the next put. Watches guarantee no other order."""
    return sorted(changes, key=lambda change: (change.key, change.kind != Change.EXPIRE))


def _append(change: Change, part: Change) -> None:
    if part.HasField("record"):
        change.record.value += part.record.value
    if part.HasField("previous"):
        change.previous.value += part.previous.value
