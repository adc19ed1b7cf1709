"""The hub receives applied changes from the state machine and passes them to matching watches.

`observe` runs while entries are applied, so it only stores revision numbers. With many watches or
events, this work continues in later iterations of the event loop, while more entries are applied.
If too many changes wait for that, the watches read the next ones from history instead.
Reading history takes longer, so catching_up.py does it in steps too. All reads of the machine
happen between two of its calls, on the same thread.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from kvorum import limits
from kvorum._base.protocol.status import to_status
from kvorum.errors import (
    FutureRevision,
    KvorumError,
    NoLeader,
    Overloaded,
    ShuttingDown,
    StorageError,
)
from kvorum_node.budget import WATCH_BYTES, Budget, Share, WatchMemory
from kvorum_node.machine import Machine, Transition
from kvorum_node.machine.steps import Steps
from kvorum_node.pacing import Pacer, Trickle
from kvorum_node.stats import Stats
from kvorum_node.storage.layout import EventKind
from kvorum_node.watches.cache import Cache, size_of
from kvorum_node.watches.catching_up import CatchingUp
from kvorum_node.watches.selection import Index
from kvorum_node.watches.stream import ACTIVE_SECONDS, Authorize, Report, WatchStream
from kvorum_node.watches.updates import add_changes, compacted
from kvorum_node.watches.watch import State, Watch, WatchBudget
from kvorumpb.v1.watch_pb2 import (
    BeginWatch,
    Progress,
    WatchBegun,
    WatchResponse,
    WatchUpdate,
)

PATIENCE_SECONDS: Final = 1.0
"""How long a watch may wait for a revision that this node has not reached yet."""
_SIGN_OF_LIFE_SECONDS: Final = 0.2
"""When a shared stream shows that it works during this wait. Its client would otherwise take the
node for frozen, and move all its watches."""

LEADER_CHECK_SECONDS: Final = limits.DEFAULT_PROGRESS_INTERVAL_MS / 1000
_LEADER_CHECKS: Final = 3
"""After this many failed checks in a row, a node without a leader begins to end its watches."""

_POSTPONE_SECONDS: Final = 0.1
"""How often a node without a leader checks whether it can answer the requests for progress."""

_REPORTS_PER_ITERATION: Final = 2
"""After a pause, the reports of thousands of streams are due together. gRPC needs several
iterations of the event loop to accept one call, so long iterations would keep new watches out."""

_MIN_PAUSE_SECONDS: Final = 0.0015
_MAX_PAUSE_SECONDS: Final = 0.048
"""The maximum is a power of two times the minimum, so that all pauses can end at common times."""
_FEW_STREAMS: Final = 16
"""With more active streams, all of them pause, because messages at common times cost less."""
_TIMER_SECONDS: Final = 0.001
"""How much too early a timer may fire."""


class WatchHub:
    """All watches of one group on one node."""

    def __init__(
        self,
        machine: Machine,
        *,
        connected: Callable[[], bool],
        fail: Callable[[Exception], None],
        stats: Stats | None = None,
        memory: WatchMemory | None = None,
    ) -> None:
        """Create a hub without watches. The caller reports all changes of `machine` to `observe`.

        Args:
            connected: whether this node is in contact with the leader. Only then may it report
                that nothing has changed.
            fail: called with an error after which the node must stop.
            memory: shared by all hubs of the node.
        """
        self._machine = machine
        self.connected: Final = connected
        self._on_failure = fail
        self._has_failed = False
        self._stats = stats or Stats()
        self._revision = machine.revision
        """The newest revision of the machine."""
        self._noted = machine.revision
        """The last revision that has been added to all live watches."""
        self._oldest = machine.oldest_watch_revision
        """The newest compaction that `observe_compaction` has handled."""
        self._noting = Pacer()
        self._waiting_bytes = 0
        """The size of the changes that wait for their turn in `_noting`."""
        self._will_skip = False
        """Whether `_skip_all` waits for its turn. It also covers the revisions until then."""
        self.sending: Final = Pacer()
        """The pacer that all streams share to limit the time that they spend creating messages."""
        self.intervals: Final = Trickle(_REPORTS_PER_ITERATION)
        """The streams whose regular progress reports are due."""
        self._live: Index[Watch] = Index()
        self._memory = memory or Budget().watches
        self._watches: dict[Watch, int] = {}
        """All watches, with the memory that they have reserved."""
        self._early: dict[Watch, asyncio.TimerHandle] = {}
        self._asking: dict[Watch, int] = {}
        """The revision that a client waits for. Until then, each advance is reported."""
        self._postponed: asyncio.TimerHandle | None = None
        self._leader_check: asyncio.TimerHandle | None = None
        """Runs while there are watches."""
        self._streams: dict[WatchStream, None] = {}
        self._active_streams: OrderedDict[WatchStream, float] = OrderedDict()
        """The streams that have sent a message recently, and when. The latest is the last."""
        self._budget = WatchBudget()
        self._cache = Cache()
        self._catching_up = CatchingUp(machine, caught_up=self._caught_up, fail=self._fail)
        self._refusal: KvorumError | None = None
        self._closed: KvorumError | None = None

    # Changes of the state.

    def observe(self, transitions: Sequence[Transition]) -> None:
        """Pass newly applied revisions to the watches.

        `transitions` is empty if a snapshot has skipped revisions.
        """
        before, self._revision = self._revision, self._machine.revision
        if self._will_skip:
            return
        if not self._watches and self._noting.is_idle:
            self._noted = self._revision
        elif transitions and self._waiting_bytes <= limits.MAX_WATCH_CACHE_BYTES:
            size = 0 if self._noting.is_idle else sum(map(size_of, transitions))
            self._waiting_bytes += size
            self._noting.run(self._note_all(transitions, size))
        else:
            self._will_skip = True
            self._noting.run(self._skip_all(before))

    def observe_compaction(self) -> None:
        """Report the progress of the watches whose last report has left the history.

        Their clients could not continue at another node, although they have missed nothing. Call
        this after each run of entries, and after `observe`.
        """
        if (oldest := self._machine.oldest_watch_revision) > self._oldest:
            self._oldest = oldest
            if self._watches:
                self._noting.run(self._report_up_to(oldest))

    def _report_up_to(self, revision: int) -> Steps[None]:
        for watch in tuple(self._watches):
            if watch.reported < revision and watch.state is not State.ENDED:
                self.request_progress(watch, revision)
            yield

    def _note_all(self, transitions: Sequence[Transition], size_bytes: int) -> Steps[None]:
        self._waiting_bytes -= size_bytes
        for transition in transitions:
            yield from self._note(transition)
            self._noted = transition.revision
        if self._early:
            self._start_early()
        for watch in tuple(self._asking):
            self._offer_progress(watch)
            yield

    def _skip_all(self, before: int) -> Steps[None]:
        """Let the live watches read the revisions after `before` from history."""
        self._will_skip, after = False, self._revision
        for watch in tuple(self._watches):
            if watch.state is State.LIVE:
                self._live.discard(watch.selection, watch)
                watch.scanned = max(watch.scanned, before)
                self._catching_up.add(watch)
            yield
        self._noted = after
        self._start_early()

    def _note(self, transition: Transition) -> Steps[None]:
        """Add the revision to the matching watches that were live before it."""
        revision, is_wanted = transition.revision, False
        seen: set[tuple[int, EventKind]] = set()
        for event in transition.events:
            kind = event.kind
            for watch in self._live.unseen(event.key, kind, seen):
                if watch.state is State.LIVE and watch.scanned < revision and watch.kinds[kind]:
                    if not watch.note(revision):
                        self._stats.watches_behind += 1
                        self._live.discard(watch.selection, watch)
                        watch.state, watch.scanned = State.FULL, revision - 1
                    elif not is_wanted:
                        is_wanted = True
                        self._cache.add(transition)
                yield
            yield

    # Calls from the streams.

    def open_stream(
        self,
        authorize: Authorize | None = None,
        report: Report | None = None,
        budget: Share | None = None,
    ) -> WatchStream:
        """Create a stream for the watches of one client. Raises ShuttingDown."""
        if self._closed is not None:
            raise self._closed.with_traceback(None)
        stream = WatchStream(self, authorize, report, budget or Budget().events)
        self._streams[stream] = None
        return stream

    def forget_stream(self, stream: WatchStream) -> None:
        self._streams.pop(stream, None)
        self._active_streams.pop(stream, None)

    def begin(self, begin: BeginWatch, stream: WatchStream) -> Watch:
        """Start a watch. The request must have been validated.

        Raises Compacted, NoLeader, Overloaded, and the error of `refuse`.
        """
        if not self.connected():
            raise _no_leader()
        if self._refusal is not None and stream.accepts_redirects:
            raise self._refusal.with_traceback(None)
        if len(self._watches) >= limits.MAX_WATCHES:
            raise Overloaded(
                f"this node has {len(self._watches):,} watches, which is the maximum: try another"
                " node",
                limit="MAX_WATCHES",
                maximum=limits.MAX_WATCHES,
            )
        newest = self._revision
        after = begin.after_revision if begin.HasField("after_revision") else newest
        if after < self._machine.oldest_watch_revision:
            raise compacted(after, self._machine.oldest_revision)
        watch = Watch(begin, stream, scanned=after, budget=self._budget)
        size_bytes = WATCH_BYTES + 2 * begin.ByteSize()
        self._memory.reserve(size_bytes)
        self._watches[watch] = size_bytes
        if self._leader_check is None:
            self._check_leader(0)
        if after > newest:
            watch.state = State.EARLY
            call_later = asyncio.get_running_loop().call_later
            self._early[watch] = (
                call_later(_SIGN_OF_LIFE_SECONDS, self._on_early_wait, watch)
                if stream.is_shared
                else call_later(PATIENCE_SECONDS, self._on_early_timeout, watch)
            )
        else:
            self._start(watch)
        return watch

    def remove(self, watch: Watch) -> None:
        """Remove a watch that has ended."""
        self._memory.release(self._watches.pop(watch, 0))
        self._asking.pop(watch, None)
        if not self._watches and self._leader_check is not None:
            self._leader_check.cancel()
            self._leader_check = None
        watch.forget()
        self._live.discard(watch.selection, watch)
        self._catching_up.discard(watch)
        timer = self._early.pop(watch, None)
        if timer is not None:
            timer.cancel()
        if not self._watches:
            self._cache.clear()

    def add_changes(self, watch: Watch, response: WatchResponse) -> int:
        """Add the next changes of a watch to the response. The watch must have pending revisions.

        Returns the approximate number of bytes.

        Raises:
            Compacted: the changes have been deleted from history.
            StorageError: the disk has failed, and the node stops.
        """
        pending = len(watch.pending)
        try:
            size = add_changes(watch, self._machine, self._cache, response)
        except StorageError as error:
            self._fail(error)
            raise
        self._note_sent(watch, pending - len(watch.pending))
        return size

    def finish_revision(self, watch: Watch) -> None:
        """Count the next revision as sent, because the update of another watch contains it."""
        watch.finish()
        self._note_sent(watch, 1)

    def _note_sent(self, watch: Watch, revisions: int) -> None:
        self._stats.revisions_sent += revisions
        if watch.state is State.FULL and watch.has_room and watch.ended is None:
            self._catching_up.add(watch)
        if not watch.pending:
            self._offer_progress(watch)

    def request_progress(self, watch: Watch, revision: int) -> None:
        """Let the watch report its progress until it has reached the revision."""
        self._asking[watch] = max(revision, self._asking.get(watch, 0))
        self._offer_progress(watch)

    def postpone_progress(self) -> None:
        """Answer the open requests for progress when this node hears a leader again."""
        if self._asking and self._postponed is None:
            loop = asyncio.get_running_loop()
            self._postponed = loop.call_later(_POSTPONE_SECONDS, self._resume_progress)

    def _resume_progress(self) -> None:
        self._postponed = None
        if self.connected():
            self.sending.run(map(self._offer_progress, tuple(self._asking)))
        else:
            self.postpone_progress()

    def _offer_progress(self, watch: Watch) -> None:
        if watch in self._asking:
            watch.owner.mark_due(watch)

    def progress(self, watch: Watch) -> Progress | None:
        """The position of the watch. None if it has pending revisions or has not started."""
        if watch.pending or watch.state is State.EARLY:
            return None
        revision = max(watch.scanned, self._noted if watch.state is State.LIVE else 0)
        if watch in self._asking and self._asking[watch] <= revision:
            del self._asking[watch]
        watch.reported = revision
        return self._progress_at(revision)

    def shared_progress(self, watches: Iterable[Watch]) -> tuple[Progress, list[Watch]]:
        """The position of the live watches, and those of the watches that have not reached it."""
        revision, live, behind = self._noted, State.LIVE, list[Watch]()
        for watch in watches:
            if watch.pending or watch.state is not live:
                behind.append(watch)
            elif watch.reported < revision:
                watch.reported = revision
        return self._progress_at(revision), behind

    def add_times(self, begun: WatchBegun) -> None:
        """Add the times by which a client recognizes its history. This reads the state."""
        begun.log_time_ms = self._time_of(begun.revision)
        begun.next_log_time_ms = self._time_of(begun.revision + 1)

    def _progress_at(self, revision: int) -> Progress:
        """Clients recognize their history by the time, so it must not follow the next revision."""
        next_ms = self._time_of(revision + 1)
        return Progress(revision=revision, log_time_ms=next_ms or self._machine.log_time_ms)

    def _time_of(self, revision: int) -> int:
        """The log time at which a revision was written. 0 if the history does not have it."""
        if revision > self._machine.revision:
            return 0
        try:
            return self._machine.read_history().time_of(revision)
        except StorageError as error:
            self._fail(error)
            return 0

    def close(self, why: str) -> None:
        """End all watches with ShuttingDown, and refuse new ones."""
        if self._closed is not None:
            return
        self._closed = ShuttingDown(why)
        self._catching_up.close()
        self.end_streams(self._closed)

    def refuse(self, error: KvorumError | None) -> None:
        """End and refuse the watches that accept redirects, until this is called with None."""
        self._refusal = error
        if error is not None:
            leaving = [watch for watch in self._watches if watch.owner.accepts_redirects]
            self.sending.run(self._end_all(leaving, error))

    def end_streams(self, error: KvorumError) -> None:
        """End all watches with the error, and close their streams."""
        for stream in tuple(self._streams):
            stream.close(error)

    def next_message_time(self, stream: WatchStream) -> float:
        """Return when the stream, which is about to send a message, may send the next one.

        The result is a time of the event loop. A message costs as much as ten changes in it. So the
        pause grows with the number of active streams, and the total number of messages stays about
        constant. Pauses end at common times, because messages that are sent together cost half as
        much on all sides.
        """
        now, active = asyncio.get_running_loop().time(), self._active_streams
        active[stream] = now
        active.move_to_end(stream)
        while active[next(iter(active))] < now - ACTIVE_SECONDS:
            active.popitem(last=False)
        pause = _MIN_PAUSE_SECONDS
        while pause < min(len(active) * _MIN_PAUSE_SECONDS, _MAX_PAUSE_SECONDS):
            pause *= 2
        return ((now + _TIMER_SECONDS) // pause + 1) * pause

    @property
    def is_calm(self) -> bool:
        """Whether few streams were active at the last call of `next_message_time`."""
        return len(self._active_streams) <= _FEW_STREAMS

    @property
    def count(self) -> int:
        """The number of watches."""
        return len(self._watches)

    @property
    def stream_count(self) -> int:
        """The number of streams. A client can have more than one."""
        return len(self._streams)

    @property
    def behind_count(self) -> int:
        """The number of watches that are reading history now."""
        return len(self._catching_up)

    def _fail(self, error: Exception) -> None:
        """Report the first error. Further reads can fail until the node has stopped."""
        if not self._has_failed:
            self._has_failed = True
            self._on_failure(error)

    # States of a watch.

    def _start(self, watch: Watch) -> None:
        """Start a watch after this node has reached its first revision."""
        begun = WatchBegun(revision=watch.scanned)
        watch.owner.notify(WatchUpdate(watch_id=watch.id, begun=begun))
        if watch.scanned == self._revision:
            self._make_live(watch)
        else:
            self._catching_up.add(watch)

    def _caught_up(self, watch: Watch) -> None:
        self._stats.watches_caught_up += 1
        self._make_live(watch)

    def _make_live(self, watch: Watch) -> None:
        """Make a watch live. All revisions up to the newest must have been added to it."""
        watch.state = State.LIVE
        self._live.add(watch.selection, watch)
        self._offer_progress(watch)

    def _start_early(self) -> None:
        for watch in [early for early in self._early if early.scanned <= self._revision]:
            self._early.pop(watch).cancel()
            oldest = self._machine.oldest_revision
            if watch.scanned < self._machine.oldest_watch_revision:  # A snapshot has skipped it.
                watch.owner.end(watch, to_status(compacted(watch.scanned, oldest)))
            else:
                self._start(watch)

    def _check_leader(self, failures: int) -> None:
        failures = 0 if self.connected() else failures + 1
        self._leader_check = asyncio.get_running_loop().call_later(
            LEADER_CHECK_SECONDS, self._check_leader, failures
        )
        if failures >= _LEADER_CHECKS:
            leaving = [watch for watch in self._watches if _must_leave(watch, failures)]
            self.sending.run(self._end_all(leaving, _no_leader()))

    def _end_all(self, watches: Collection[Watch], error: KvorumError) -> Steps[None]:
        status = to_status(error)
        for watch in tuple(watches):
            if watch in self._watches:  # It may have ended during a pause.
                watch.owner.end(watch, status)
            yield

    def _on_early_wait(self, watch: Watch) -> None:
        watch.owner.notify(WatchUpdate(watch_id=watch.id))
        self._early[watch] = asyncio.get_running_loop().call_later(
            PATIENCE_SECONDS - _SIGN_OF_LIFE_SECONDS, self._on_early_timeout, watch
        )

    def _on_early_timeout(self, watch: Watch) -> None:
        del self._early[watch]
        error = FutureRevision(
            f"revision {watch.scanned} is not there yet; the newest here is {self._revision}",
            revision=watch.scanned,
            newest_revision=self._revision,
        )
        watch.owner.end(watch, to_status(error))


def _must_leave(watch: Watch, failures: int) -> bool:
    """Whether the node ends the watch after this many checks in a row have found no leader.

    A client should leave a silent node after three progress intervals. With a long interval, that
    would be too late. Other watches end one check later, for the clients that have no timer. These
    watches also send their remaining changes first, because no node may be able to begin them again
    until an outage is over.
    """
    if watch.interval_ms > limits.DEFAULT_PROGRESS_INTERVAL_MS:
        return failures >= _LEADER_CHECKS
    return failures > _LEADER_CHECKS and watch.state is State.LIVE and not watch.pending


def _no_leader() -> NoLeader:
    return NoLeader("this node does not hear from a leader, and may lag: watch at another node")
