"""The local copy of the feature flags. A watch keeps it up to date.

Rules of this file:

- The copy always has the complete state of one revision. The watch begins at the revision that was
  loaded, so no change is missed.
- If the store is unavailable, the last state is kept.
- One task at a time updates a copy. Any thread may start this task, and read the copy.
- Objects outside a `with` block share a copy, so creating one for each request costs nothing. Its
  task ends with the store or the namespace. A later check starts another one if it can.
- A shared copy lives as long as its store, and neither the copy nor its task keeps the store open.
- A write does not load the copy, because programs that only write need no watch. Until the copy is
  loaded, checks see the recent writes of this process instead.
- Checks wait briefly for each task to load the flags, also in an event loop. They therefore use
  their defaults or an old state only if the store is slow, unavailable, or refuses.
- A check that uses no copy, or one that cannot be updated, causes one warning.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Hashable, Iterable
from contextlib import nullcontext, suppress
from copy import copy as copy_of
from functools import partial
from typing import Final, cast
from weakref import WeakKeyDictionary

from kvorum.errors import (
    Closed,
    Compacted,
    DeadlineExceeded,
    DecodeError,
    InvalidArgument,
    KvorumError,
    NamespaceNotFound,
    Unavailable,
)
from kvorum.patterns.flags.records import FlagSet, Records
from kvorum.patterns.flags.rules import Flag, UnfitContext
from kvorum.patterns.shared.supervision import supervised
from kvorum.toolkit import Mutex, ProcessStamp, start_in_background, store_identity
from kvorum.toolkit._inner import borrowed, monotonic, read_without_loop, runs_in_this_loop
from kvorum.watching import Changes, Watch

log = logging.getLogger(__package__)

BRIEF_WAIT_SECONDS: Final = 2.0
"""From the beginning of the loading, how long it takes until checks may use their defaults."""

_PAUSE_SECONDS: Final = 0.5
"""The time between two attempts to load the flags."""

_POLL_SECONDS: Final = 0.001
_SHORT_PAGE_RECORDS: Final = 200
"""An embedded store answers a page of this size without its event loop."""

_shared: Final = WeakKeyDictionary[object, dict[Hashable, "LocalCopy"]]()
"""The copies of each connection."""
_mutex: Final = Mutex()


def shared_copy(records: Records) -> LocalCopy:
    """Return the copy for all objects with these records. This does not load it."""
    connection, *data = cast("tuple[Hashable, ...]", store_identity(records.kv))
    key = *data, records.prefix
    with _mutex.held():
        copies = _shared.setdefault(connection, {})
        return copies.get(key) or copies.setdefault(key, LocalCopy(is_shared=True))


def is_mistake(error: object) -> bool:
    """Whether only the program can have caused the error. A default would hide it for good."""
    by_operators = NamespaceNotFound | UnfitContext
    return isinstance(error, InvalidArgument) and not isinstance(error, by_operators)


def log_invalid(flags: Iterable[Flag | DecodeError]) -> None:
    """Log a warning for each flag that could not be decoded.

    A program that evaluates flags with defaults would not notice an invalid one otherwise.
    """
    for flag in flags:
        if isinstance(flag, DecodeError):
            log.warning("%s", flag)


class LocalCopy:
    """The flags in the memory of this process."""

    def __init__(self, *, is_shared: bool) -> None:
        self.is_shared: Final = is_shared
        self._state: FlagSet | None = None
        self._written: dict[str, tuple[FlagSet, float]] = {}
        """The last write of each flag while there is no `_state`, and when it is outdated."""
        self._last_message_at = self._started_at = -math.inf
        self._running: ProcessStamp | None = None
        """The process in which the task was started. None if there is no task."""
        self._is_loaded = False
        """Whether the last task has loaded the flags. `_state` can be from an earlier one."""
        self._is_attempted = False
        """Whether the first attempt of the last task to load the flags has ended."""
        self._has_worked = False
        """Whether the last task has begun a watch."""
        self._failure: KvorumError | None = None
        """Why the last attempt to load the flags has failed."""
        self._watch: Watch[bytes] | None = None
        self._updating: asyncio.Task[None] | None = None
        self._waiters: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}
        self._warnings: set[str] = set()

    @property
    def revision(self) -> int:
        return 0 if self._state is None else self._state.revision

    @property
    def staleness(self) -> float:
        return monotonic() - self._last_message_at

    def remember(self, name: str, flag: Flag | None, revision: int, seconds: float) -> None:
        """Note a write for the checks of the next `seconds`. None stands for a deleted flag."""
        earlier, _ = self._written.get(name, (None, 0.0))
        if self._state is None and (earlier is None or earlier.revision <= revision):
            written = FlagSet({} if flag is None else {name: flag}, revision)
            self._written[name] = written, monotonic() + seconds

    def state(self, name: str = "") -> FlagSet:
        """Return the flags for a check of this one. If there are none yet, raise the reason."""
        state, failure = self._state, self._failure
        if state is None and name in self._written:
            written, outdated_at = self._written[name]
            if monotonic() < outdated_at:
                return written
        if state is None and failure is not None and is_mistake(failure):
            raise copy_of(failure)
        if failure is not None:
            used = "their defaults" if state is None else "the last copy"
            self._warn("the feature flags cannot be loaded, and checks use %s: %s", used, failure)
        if state is not None:
            return state
        if failure is not None:
            raise copy_of(failure)
        self._warn("the feature flags are not loaded yet, and checks use their defaults")
        raise Unavailable(
            "the feature flags are not loaded yet, because the store has not answered"
        )

    def all_flags(self) -> dict[str, Flag]:
        """Return the valid flags that checks use now."""
        states = list[FlagSet]()
        for name in ("", *self._written) if self._state is None else ("",):
            try:
                states.append(self.state(name))
            except KvorumError as error:  # `state` logs the reason.
                if is_mistake(error):
                    raise
        flags = (item for state in states for item in state.flags.items())
        return {name: flag for name, flag in flags if isinstance(flag, Flag)}

    def _warn(self, message: str, *arguments: object) -> None:
        """Log each message once for each outage."""
        if message not in self._warnings:
            self._warnings.add(message)
            log.warning(message, *arguments)

    def is_inherited(self) -> bool:
        """Whether the copy is updated in the parent of this process, and not here."""
        return (running := self._running) is not None and running.is_inherited()

    def is_abandoned(self) -> bool:
        """Whether the copy has flags that no task updates, as after its store was closed."""
        return self._state is not None and self._running is None

    def start(self, records: Records, *, at_once: bool = False) -> None:
        """Load and update the copy in the background, if this process still has to begin that.

        The task uses the caller's `records`, because the store of an earlier caller may have ended.
        """
        if not self._needs_task(at_once):
            return
        with _mutex.held():
            if not self._needs_task(at_once):
                return
            if self.is_inherited():
                self._waiters, self._warnings, self._failure = {}, set(), None
            self._watch = self._updating = None
            self._started_at, self._is_loaded, self._is_attempted = monotonic(), False, False
            self._running, self._has_worked = ProcessStamp(), False
        try:
            start_in_background(records.kv, partial(self._keep_up_to_date, records))
        except Closed as error:
            self._on_failure(error)
            self._running, self._started_at = None, -math.inf

    def _needs_task(self, at_once: bool) -> bool:
        if (running := self._running) is not None:
            return running.is_inherited()
        is_due = at_once or self._has_worked or monotonic() >= self._started_at + _PAUSE_SECONDS
        return self.is_shared and is_due

    async def open(self, records: Records) -> None:
        """Load the copy, and update it in the running event loop until `close`."""
        updating = self._keep_up_to_date(records, await self._load(records))
        self._updating = asyncio.create_task(updating, name="kvorum flags")
        self._running = ProcessStamp()

    async def close(self) -> None:
        """Stop the updates that `open` has begun. The last state can still be read."""
        if self._updating is not None and not self.is_inherited():
            self._updating.cancel()
            await asyncio.wait([self._updating])
            await self._stop()  # a task that was cancelled before it began has not called this

    def seconds_to_wait(self, limit: float) -> float:
        """The rest of the `limit` for the first attempt of the task. 0 if the attempt has ended."""
        return 0.0 if self._is_attempted else max(self._started_at + limit - monotonic(), 0.0)

    def block_for_attempt(self, records: Records, limit: float) -> None:
        """Like `wait_for_attempt` with `seconds_to_wait`, for a check, which cannot await."""
        if not (seconds := self.seconds_to_wait(limit)):
            return
        if self._failure is not None and not isinstance(self._failure, Closed):
            return  # Checks would otherwise block for each repetition of a refused attempt.
        if not runs_in_this_loop(records.kv):
            while self._running is not None and self.seconds_to_wait(limit):
                time.sleep(_POLL_SECONDS)
            return
        sent_at = monotonic()
        try:
            state = read_without_loop(
                records.kv,
                lambda kv: records.through(kv).read(seconds, page_size=_SHORT_PAGE_RECORDS),
                seconds,
            )
        except KvorumError as error:
            self._on_failure(error)
        else:
            if state is not None:
                self._failure = None
                self._replace(state, sent_at)

    async def wait_for_attempt(self, seconds: float) -> None:
        await self._wait_until(lambda: self._is_attempted, seconds)

    async def wait_for(self, revision: int, seconds: float) -> None:
        if await self._wait_until(lambda: self._is_loaded and self.revision >= revision, seconds):
            return
        if self._running is None:
            raise copy_of(self._failure) or Closed("the feature flags are no longer updated")
        missed = f"are at revision {self.revision}, and did not reach {revision}"
        raise DeadlineExceeded(
            f"the feature flags {missed if self._is_loaded else 'were not loaded'} within "
            f"{seconds:g} s{f': {self._failure}' if self._failure else ''}"
        )

    async def wait_for_write(self, revision: int, seconds: float) -> int:
        """Return the revision of a write when the copy has it, or after the timeout."""
        # A store can be used in several event loops, and that of `open` may be paused.
        is_paused = self._updating is not None and not self._updating.get_loop().is_running()
        if self._running is not None and not self.is_inherited() and not is_paused:
            # Other waits are not supervised, because a program may repeat them while it is idle.
            supervision = nullcontext() if self._watch is None else supervised(self._watch)
            try:
                async with supervision:
                    await self.wait_for(revision, seconds)
            except KvorumError as error:  # raising it would hide the write
                log.warning("a flag was written, but the local copy is behind: %s", error)
        return revision

    async def _wait_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Wait in any event loop while the task runs. Return whether the condition holds."""
        changed, waiters = asyncio.Event(), self._waiters
        waiters[changed] = asyncio.get_running_loop()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    while self._running is not None and not condition():
                        await changed.wait()
                        changed.clear()
        finally:
            del waiters[changed]
        return condition()

    async def _load(self, records: Records) -> Watch[bytes]:
        """Load a new copy. Return the watch that continues from its revision."""
        while True:
            sent_at = monotonic()
            try:
                state = await records.read(None)
                log_invalid(state.flags.values())
                self._replace(state, sent_at)  # Checks must not wait for the node of the watch.
                self._watch = watch = await self._begin(records, state.revision)
            except Compacted:  # the revision has left the history before all pages were read
                await asyncio.sleep(_PAUSE_SECONDS)
            else:
                if self._failure is not None:
                    self._warnings.clear()  # The next failure is logged too.
                self._failure, self._has_worked = None, True
                return watch

    async def _begin(self, records: Records, since: int) -> Watch[bytes]:
        watch = records.kv.watch(records.prefix, since=since, type="bytes")
        try:
            await watch.begin()
        except BaseException:  # also if the task is cancelled
            await watch.close()
            raise
        return watch

    async def _keep_up_to_date(self, records: Records, watch: Watch[bytes] | None = None) -> None:
        self._updating = asyncio.current_task()
        try:
            if self.is_shared:
                with suppress(KvorumError):  # If the store cannot be opened, the loading says why.
                    records = records.through(await borrowed(records.kv))
            watch = watch or await self._reload(records)
            while True:
                try:
                    async with watch:
                        async for changes in watch.revisions(progress=True):
                            self._replace(self._apply(records, changes), monotonic())
                except Closed:
                    raise
                except KvorumError:
                    # The watch cannot continue from this copy: its revision has left the history,
                    # or the store was restored from an older backup.
                    watch = await self._reload(records)
        except KvorumError as error:
            self._on_failure(error)
        finally:
            await self._stop()

    async def _stop(self) -> None:
        """Close the watch, and notify all waiting callers. Can be called repeatedly."""
        watch, self._watch, self._updating = self._watch, None, None
        self._running = None  # From here on, another thread may start the next task.
        self._notify()
        if watch is not None:
            await watch.close()

    async def _reload(self, records: Records) -> Watch[bytes]:
        while True:
            try:
                return await self._load(records)
            except KvorumError as error:
                # Nobody would end the attempts of a shared copy whose namespace was dropped.
                is_outage = isinstance(error, Unavailable | DeadlineExceeded)
                if isinstance(error, Closed) or (self.is_shared and not is_outage):
                    raise
                self._on_failure(error)
            await asyncio.sleep(_PAUSE_SECONDS)

    def _apply(self, records: Records, changes: Changes[bytes]) -> FlagSet:
        known = self._state
        assert known is not None  # noqa: S101 - the watch begins after the loading
        if not changes.changes:
            return FlagSet(known.flags, max(known.revision, changes.revision))
        flags = dict(known.flags)
        for change in changes:
            name = records.name(change.key)
            if change.entry is None:
                flags.pop(name, None)
            else:
                flags[name] = records.decode_any(change.entry)
                log_invalid([flags[name]])
        return FlagSet(flags, changes.revision)

    def _replace(self, state: FlagSet, received_at: float) -> None:
        self._state, self._last_message_at = state, received_at
        self._is_loaded = self._is_attempted = True
        self._notify()

    def _on_failure(self, error: KvorumError) -> None:
        # The traceback and the cause of the error could keep connections from being freed.
        self._failure, self._is_attempted = copy_of(error), True
        self._notify()

    def _notify(self) -> None:
        for changed, loop in self._waiters.copy().items():
            with suppress(RuntimeError):  # The event loop was closed.
                loop.call_soon_threadsafe(changed.set)
