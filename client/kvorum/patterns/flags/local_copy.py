"""The local copy of the feature flags. A watch keeps it up to date.

Rules of this file:

- The copy always has the complete state of one revision. The watch begins at the revision that was
  loaded, so no change is missed.
- If the store is unavailable, the last state is kept.
- The clock of the event loop measures the age of the copy.
"""

import asyncio
import logging
import math
from collections.abc import Iterable
from typing import Final

from kvorum.errors import (
    Closed,
    Compacted,
    DeadlineExceeded,
    DecodeError,
    InvalidArgument,
    KvorumError,
    StorageError,
)
from kvorum.patterns.flags.records import FlagSet, Records
from kvorum.patterns.flags.rules import Flag
from kvorum.toolkit import ProcessStamp
from kvorum.watching import Changes, Watch

log = logging.getLogger(__package__)

_PAUSE_SECONDS: Final = 0.5
"""The time between two attempts to load the flags."""


def log_invalid(flags: Iterable[Flag | DecodeError]) -> None:
    """Log a warning for each flag that could not be decoded.

    A program that evaluates flags with defaults would not notice an invalid one otherwise.
    """
    for flag in flags:
        if isinstance(flag, DecodeError):
            log.warning("%s", flag)


class LocalCopy:
    """The flags in the memory of this process."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._state: FlagSet | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._last_message_at = -math.inf
        self._changed = asyncio.Condition()
        self._watch: Watch[bytes] | None = None
        self._updating: asyncio.Task[None] | None = None
        self._stamp = ProcessStamp()
        """The process in which `_updating` runs."""
        self._has_ended = False

    @property
    def revision(self) -> int:
        return 0 if self._state is None else self._state.revision

    @property
    def staleness(self) -> float:
        return math.inf if self._loop is None else self._loop.time() - self._last_message_at

    def state(self) -> FlagSet:
        if self._state is None:
            raise InvalidArgument("the feature flags are not loaded: open them with `async with`")
        if self.is_inherited():
            raise Closed(
                "the feature flags were opened before a fork, and are not updated in this process: "
                "open them in each worker, or use those of kvorum.patterns.sync"
            )
        return self._state

    async def open(self) -> None:
        if self._updating is not None:
            raise InvalidArgument("these FeatureFlags were already opened: create new ones")
        self._loop = asyncio.get_running_loop()
        self._begin_updating(await self._load())

    async def close(self) -> None:
        """Stop the updates. The last state can still be read."""
        if self._updating is not None:
            self._updating.cancel()
            await asyncio.wait([self._updating])
            await self._stop()  # a task that was cancelled before it began has not called this

    async def wait_for(self, revision: int, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds), self._changed:
                await self._changed.wait_for(lambda: self.revision >= revision or self._has_ended)
        except TimeoutError:
            raise DeadlineExceeded(
                f"the feature flags are at revision {self.revision}, and did not reach {revision} "
                f"within {seconds:g} s"
            ) from None
        if self.revision < revision:
            raise Closed("the feature flags are no longer updated")

    async def wait_for_write(self, revision: int, seconds: float) -> int:
        """Return the revision of a write when the copy has it, or after the timeout."""
        if self._loop is None or self._state is None or self._has_ended or self.is_inherited():
            return revision
        # A store can be used in several event loops, but the copy belongs to one of them.
        if self._loop.is_running():
            waiting = self.wait_for(revision, seconds)
            try:
                await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(waiting, self._loop))
            except (DeadlineExceeded, Closed) as error:  # raising it would hide the write
                log.warning("a flag was written, but the local copy is behind: %s", error)
        return revision

    def is_inherited(self) -> bool:
        """Whether the copy is updated in the parent of this process, and not here."""
        return self._stamp.is_inherited() and self._updating is not None and not self._has_ended

    async def continue_after_fork(self) -> None:
        """Load the flags in this process. If the cluster is unavailable, use the inherited copy."""
        if not self.is_inherited():
            return
        self._loop, self._changed = asyncio.get_running_loop(), asyncio.Condition()
        self._watch = None
        watch: Watch[bytes] | None = None
        try:
            watch = await self._load()
        except (Closed, StorageError):
            raise
        except KvorumError as error:
            log.warning("the feature flags of the parent process are used for now: %s", error)
        self._begin_updating(watch)

    def _begin_updating(self, watch: Watch[bytes] | None) -> None:
        self._updating = asyncio.create_task(self._keep_up_to_date(watch), name="kvorum flags")
        self._stamp = ProcessStamp()

    async def _load(self) -> Watch[bytes]:
        """Load a new copy. Return the watch that continues from its revision."""
        while True:
            sent_at = self._now()
            try:
                state = await self._records.read(None)
                self._watch = watch = await self._begin(state.revision)
            except Compacted:  # the revision has left the history before all pages were read
                await asyncio.sleep(_PAUSE_SECONDS)
                continue
            log_invalid(state.flags.values())
            await self._replace(state, sent_at)
            return watch

    async def _begin(self, since: int) -> Watch[bytes]:
        watch = self._records.kv.watch(self._records.prefix, since=since, type="bytes")
        try:
            await watch.begin()
        except BaseException:  # also if the task is cancelled
            await watch.close()
            raise
        return watch

    async def _keep_up_to_date(self, watch: Watch[bytes] | None) -> None:
        try:
            watch = watch or await self._reload()
            while True:
                try:
                    async with watch:
                        async for changes in watch.revisions(progress=True):
                            await self._replace(self._apply(changes), self._now())
                except Closed:
                    raise
                except KvorumError:
                    # The watch cannot continue from this copy: its revision has left the history,
                    # or the store was restored from an older backup.
                    watch = await self._reload()
        except Closed:
            pass
        finally:
            await self._stop()

    async def _stop(self) -> None:
        """Close the watch, and notify all waiting callers. Can be called repeatedly."""
        self._has_ended = True
        if self._watch is not None:
            await self._watch.close()
        async with self._changed:
            self._changed.notify_all()

    async def _reload(self) -> Watch[bytes]:
        while True:
            try:
                return await self._load()
            except Closed:
                raise
            except KvorumError:  # the cluster is unavailable, which `is_stale` shows
                await asyncio.sleep(_PAUSE_SECONDS)

    def _apply(self, changes: Changes[bytes]) -> FlagSet:
        known = self.state()
        if not changes.changes:
            return FlagSet(known.flags, max(known.revision, changes.revision))
        flags = dict(known.flags)
        for change in changes:
            name = self._records.name(change.key)
            if change.entry is None:
                flags.pop(name, None)
            else:
                flags[name] = self._records.decode_any(change.entry)
                log_invalid([flags[name]])
        return FlagSet(flags, changes.revision)

    async def _replace(self, state: FlagSet, received_at: float) -> None:
        self._state, self._last_message_at = state, received_at
        async with self._changed:
            self._changed.notify_all()

    def _now(self) -> float:
        return asyncio.get_running_loop().time()
