"""The storage engine on RocksDB.

Engines have one of two roles, which follow the rule of engine.py in different ways:

    role   write                     sync                        a crash loses
    -----  ------------------------  --------------------------  --------------------------------
    LOG    to the WAL, not synced    fsync of the WAL            writes since the last sync
    STATE  to memory, without a WAL  flush to files, with fsync  writes since the last flush, which
                                                                 the node applies again from the log

One column family contains all families of an engine. The first byte of the key, the tag,
distinguishes them. rocksdict flushes one column family at a time, even with atomic flush, and a
crash between two flushes would leave records without their applied index. A single column family is
flushed atomically, in the order of the writes (tests/node/storage/test_rocksdict_facts.py).

When RocksDB opens a damaged WAL, it recovers all writes before the first unreadable one
(point_in_time). The SyncMark then shows whether all synced writes were recovered. If not, the
engine does not open:

    the end is missing, or was never complete        dropped if it was not synced
    garbage or zeros instead of the last writes      dropped if they were not synced
    a flipped bit in a synced write                  refused
    a flipped bit in the length of a synced write    refused
    the WAL is missing, or ends in synced writes     refused

(After a power failure, the mark may be some syncs old: sync_mark.py.)

The other modes of RocksDB are not suitable. tolerate_corrupted_tail_records refuses the second
case, which a power failure can cause. It accepts the fourth case, and silently loses all writes
from there on. absolute_consistency refuses the first case. All recovered writes are durable when
`open` returns.

The wheel of rocksdict syncs with fsync, which on macOS leaves the data in the cache of the drive.
Therefore, the engine flushes the drive after each sync.

After a failed write or sync, all later ones fail as well: after a failed fsync, the next one may
succeed although data was lost.

rocksdict holds the GIL during all calls except load, sync, reclaim and close. A batch is written in
one call, because it is atomic. Keep batches below 1 MiB if possible: a value of 25 MiB blocks all
threads for 30 ms (STATE) or 80 ms (LOG).
"""

import math
import os
import threading
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from enum import Enum
from itertools import islice
from pathlib import Path
from shutil import disk_usage
from typing import Any, Final, Self, cast
from weakref import WeakValueDictionary

from rocksdict import (
    AccessType,
    BottommostLevelCompaction,
    Cache,
    Checkpoint,
    CompactOptions,
    Env,
    Rdict,
    ReadOptions,
    WriteBatch,
    WriteOptions,
)

from kvorum._base.platform import system
from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum.errors import DataDirectoryInUse, StorageError
from kvorum.limits import MIB
from kvorum_node.storage import forked_rocksdb, rewrites
from kvorum_node.storage.directory_lock import Reach
from kvorum_node.storage.engine import REPLACE_NODE, Batch, Family, FileHold, RowKey, WeakScans
from kvorum_node.storage.file_budget import MIN_DATABASE_FILES, FileBudget
from kvorum_node.storage.memory_budget import MAX_WRITE_BUFFERS, EngineBudget
from kvorum_node.storage.pinned_folder import PinnedFolder
from kvorum_node.storage.rocks import compaction_space
from kvorum_node.storage.rocks.errors import is_of_rocksdb, opening_error, storage_error
from kvorum_node.storage.rocks.garbage import (
    Unflushed,
    estimate_garbage,
    is_worth_copying,
    is_worth_flushing,
    slows_scans,
    slows_start,
    wastes_quota,
)
from kvorum_node.storage.rocks.options import (
    BLOB_AGE_CUTOFF,
    BLOOM_RATIO,
    COMPACTION_BYTES,
    COMPACTION_DELETES,
    database_options,
)
from kvorum_node.storage.rocks.scan import Scan
from kvorum_node.storage.sync_mark import SyncMark

_FREE_STEP_BYTES: Final = 32 * MIB
"""The cutoff of the blob files follows the free space in steps of this size."""
_LARGE_BLOB_BYTES: Final = 64 * MIB
"""Versions up to 0.9.0 wrote larger blob files. `reclaim` divides them even without garbage,
because the next rewrite may have no room for a copy of one."""
_CHECKED_ROWS: Final = 256
"""The rows in one step of `count_rows`."""
_LARGE_FAMILIES: Final = (Family.CLIENT, Family.VALUE)
"""One row of these families can have many MiB, and is a step of its own."""

_WRITE_NUMBER_KEY: Final = b"\x00write number"
"""The key for the number of the last write to a log, which is compared with the SyncMark. The key
belongs to no family."""

_folders: Final = WeakValueDictionary[tuple[int, int], PinnedFolder]()
"""The folders of the engines in this process, by device and inode."""


class Role(Enum):
    """The purpose of an engine, which determines how it follows the rule about crashes."""

    LOG = "log"
    STATE = "state"


@dataclass(slots=True)
class _Rewrite:
    """The progress of `reclaim`. It first compacts all tables, and then copies blob files in
    further passes over the tables."""

    next_key: bytes = b""
    """Where the current pass continues."""
    newest_blob_file: int | None = None
    """The last file to copy. None during the first pass."""
    is_waiting: bool = False


class SharedMemory:
    """A budget that several engines use together: one block cache, one limit for write buffers.

    RocksDB's WriteBufferManager is not suitable for the limit. It flushes only the database that is
    being written. If the buffers of idle databases fill the limit, each write causes a flush.
    """

    def __init__(self, budget: EngineBudget) -> None:
        self.write_buffer_bytes = budget.write_buffer_bytes
        self.cache = Cache(budget.cache_bytes)
        self.engines: set[RocksEngine] = set()
        """The open engines. Other threads may add and remove them."""
        self._unchecked_bytes = 0

    def make_room(self, size: int) -> None:
        """Before a write of this size, flush the largest write buffers if all are too large."""
        self._unchecked_bytes += size
        if self._unchecked_bytes < self.write_buffer_bytes // 8:
            return
        self._unchecked_bytes = 0
        sizes = {engine: engine.write_buffer_bytes() for engine in self.engines.copy()}
        # The memory of one buffer remains for the data that is being flushed.
        excess = sum(sizes.values()) - (MAX_WRITE_BUFFERS - 1) * self.write_buffer_bytes
        while excess > 0:
            largest = max(sizes, key=sizes.__getitem__)
            excess -= sizes.pop(largest)
            largest.start_flush()


class RocksEngine:
    """An engine in one directory.

    `load`, `sync` and `reclaim` may run in other threads. `close` waits for the first two, and
    cancels `reclaim`.
    """

    def __init__(
        self,
        path: Path,
        role: Role,
        database: Rdict,
        mark: SyncMark | None,
        memory: SharedMemory,
        *,
        fsync: bool,
        folder: PinnedFolder | None = None,
    ) -> None:
        self._path = path
        self._folder = folder
        """None for a checkpoint, which is only read, and after RocksDB has closed."""
        self._role = role
        self._database = database
        self._mark = mark
        self._memory = memory
        self._fsync = fsync
        self._write_options = WriteOptions()
        if role is Role.STATE:
            options: Any = self._write_options  # the stub declares a method, not an attribute
            options.disable_wal = True
        self._written_bytes = self._flushed_bytes = 0
        """The size of all writes, and of those in files. RocksDB counts only in large steps."""
        self.unflushed = Unflushed()
        self._blob_cutoff = BLOB_AGE_CUTOFF
        self._reviewed: tuple[float, ...] = ()
        """The values from which `_review_blob_cutoff` has last chosen the cutoff."""
        self._garbage_before_copying: int | None = None
        """Set while `reclaim` copies blob files. Further garbage is the originals of the copies."""
        self._write_number = 0
        self._scans: WeakScans[Scan] = WeakScans()
        self._holds: WeakScans[FileHold] = WeakScans()
        self._rewrite = _Rewrite()
        self._syncing = threading.Lock()
        self._reclaiming = threading.Lock()
        self._loads = 0
        self._loads_changed = threading.Condition(threading.Lock())
        self._must_reclaim = False
        self._failure: StorageError | None = None
        self._closed = False
        memory.engines.add(self)

    @classmethod
    def open(
        cls,
        path: Path,
        role: Role,
        *,
        create: bool = True,
        fsync: bool = True,
        budget: EngineBudget | SharedMemory = EngineBudget(),  # noqa: B008 - it is frozen
        max_files: int | None = None,
        reach: Reach = Path,
    ) -> Self:
        """Open the directory, or create it if `create` is set.

        Args:
            budget: the memory that the engine may use.
            max_files: how many files it may keep open. None: as many as a main database.
            fsync: if False, `sync` of a LOG does nothing. Acknowledged writes then survive the end
                of the process, but not a power failure.

        Raises:
            DataDirectoryInUse: another engine has it open.
            StorageError: it cannot be opened, is damaged, or has lost synced writes.
        """
        forked_rocksdb.prepare_opening(_set_threads)
        memory = budget if isinstance(budget, SharedMemory) else SharedMemory(budget)
        max_files = max_files or FileBudget.current().main_database_files
        options = database_options(
            memory.cache, memory.write_buffer_bytes, max_files, create=create
        )
        with ExitStack() as undo:
            folder = _open_folder(path, reach, create=create)
            undo.callback(folder.close)
            mark = _open_mark(folder, create=create) if role is Role.LOG else None
            if mark is not None:
                undo.callback(mark.close)
            cutoff = BLOB_AGE_CUTOFF
            try:
                if any(folder.path.glob("*.blob")):
                    cutoff = 0.0  # Compactions start before the first `review_garbage`.
                    options.set_blob_gc_age_cutoff(cutoff)
                # For an existing column family, RocksDB uses the options of its own OPTIONS file,
                # unless they are passed for that column family.
                database = Rdict(str(folder.path), options, column_families={"default": options})
            except Exception as error:  # rocksdict raises nothing more precise
                raise opening_error(path, error, folder) from error
            undo.pop_all()
        engine = cls(path, role, database, mark, memory, fsync=fsync, folder=folder)
        engine._blob_cutoff = cutoff
        try:
            engine._refuse_lost_writes()
            engine._keep_recovered_writes()
        except StorageError:
            engine.close()
            raise
        return engine

    @classmethod
    def open_checkpoint(cls, path: Path) -> Self:
        """Open a checkpoint for reading, with a small cache of its own. Raises StorageError."""
        try:
            memory = SharedMemory(EngineBudget(cache_bytes=MIB))
            options = database_options(
                memory.cache, memory.write_buffer_bytes, MIN_DATABASE_FILES, create=False
            )
            database = Rdict(str(path), options, {"default": options}, AccessType.read_only())
        except Exception as error:  # rocksdict raises nothing more precise
            raise storage_error(f"cannot open {path}", error) from error
        return cls(path, Role.STATE, database, None, memory, fsync=False)

    def get(self, family: Family, key: bytes) -> bytes | None:
        try:
            return self._database.get(family + key)
        except Exception as error:  # rocksdict raises nothing more precise
            if not is_of_rocksdb(error):
                raise
            raise storage_error(f"cannot read {self._path}", error, self._folder) from error

    def get_cached(self, family: Family, key: bytes) -> bytes | Declined | None:
        # Workarounds for two defects of `fetch` in rocksdict 0.3.29: it leaks 32 bytes if the key
        # is absent, and it returns an empty value if the index of a file is not cached.
        try:
            if not self._database.key_may_exist(family + key):
                return None
            found = self._database.key_may_exist(family + key, fetch=True)
        except Exception as error:  # rocksdict raises nothing more precise
            raise storage_error(f"cannot read {self._path}", error, self._folder) from error
        may_exist, value = cast("tuple[bool, bytes | None]", found)
        return DECLINED if may_exist and not value else value

    def load(self, rows: Sequence[RowKey]) -> list[bytes | None]:
        with self._loads_changed:
            if self._closed:
                raise StorageError(f"cannot read {self._path}: the engine is closed")
            self._loads += 1
        try:  # rocksdict releases the GIL only for a list of keys.
            found = self._database.get([family + key for family, key in rows])
        except Exception as error:  # rocksdict raises nothing more precise
            raise storage_error(f"cannot read {self._path}", error, self._folder) from error
        finally:
            with self._loads_changed:
                self._loads -= 1
                self._loads_changed.notify()
        return cast("list[bytes | None]", found)

    def scan(
        self, family: Family, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._scan(family + start, _upper_bound(family, end), reverse=reverse)

    def _scan(self, lower: bytes, upper: bytes, *, reverse: bool = False) -> Scan:
        try:
            scan = Scan(self._database, self._folder, lower, upper, self.unflushed, reverse=reverse)
        except Exception as error:  # rocksdict raises nothing more precise
            if not is_of_rocksdb(error):
                raise
            raise storage_error(f"cannot read {self._path}", error, self._folder) from error
        self._scans.add(scan)
        return scan

    def count(self, family: Family, start: bytes, end: bytes | None) -> Iterator[int]:
        return self._scan(family + start, _upper_bound(family, end)).count(self._database)

    def has_scans(self) -> bool:
        return bool(self._scans)

    def hold_files(self) -> FileHold:
        try:
            hold = FileHold(compaction_space.live_bytes(self._database))
        except Exception as error:  # rocksdict raises nothing more precise
            raise storage_error(f"cannot read {self._path}", error, self._folder) from error
        self._holds.add(hold)
        return hold

    def _held_files(self) -> set[int]:
        """The numbers of the held files, including those that are already replaced."""
        return {number for hold in self._holds for number in hold.files}

    def check_files(self) -> Iterator[int]:
        for family in Family:
            yield from self.count_rows(family, b"", None)

    def count_rows(self, family: Family, start: bytes, end: bytes | None) -> Iterator[int]:
        """Read a range in short steps, and yield the number of rows in each step.

        Nobody may write to the range or close the engine before the last step.
        """
        options, after = ReadOptions(), start
        options.set_iterate_upper_bound(_upper_bound(family, end))
        cast("Any", options).fill_cache(False)  # the stub lacks the argument
        step = 1 if family in _LARGE_FAMILIES else _CHECKED_ROWS
        folder = self._folder  # see Scan
        # `keys` takes half of the time of a scan, but ends silently at an error.
        keys = self._database.keys(from_key=family + start, read_opt=options)
        try:
            while found := cast("list[bytes]", list(islice(keys, step))):
                after = found[-1][1:] + b"\0"
                yield len(found)
        finally:
            del keys, folder  # it must not outlive its options (see Scan), nor keep RocksDB's lock
        if next(self.scan(family, after, end), None) is not None:  # this raises the error
            raise StorageError(f"cannot read all rows of {self._path}")

    def write(self, batch: Batch) -> None:
        self._refuse_after_failure()
        native = WriteBatch(raw_mode=True)
        for family, start, end in batch.range_deletes:
            if start < end:
                native.delete_range(family + start, family + end)
                _request_compaction(native, family + start, family + end)
        for family, key in batch.deletes:
            native.delete(family + key)
        put = native.put
        for family, key, value in batch.puts:
            put(family + key, value)
        number = self._write_number + 1
        if self._role is Role.LOG:
            native.put(_WRITE_NUMBER_KEY, number.to_bytes(8, "big"))
        size = native.size_in_bytes()
        self._memory.make_room(size)
        self._written_bytes += size
        if batch.deletes and self._role is Role.STATE:
            unflushed = self._current_unflushed()
            unflushed.garbage_bytes += estimate_garbage(batch, self.get)
            unflushed.tombstones.add(batch)
        self._list_slow_range()
        self.unflushed.key_lists.before_write(batch)
        try:
            self._database.write(native, self._write_options)
        except Exception as error:  # rocksdict raises nothing more precise
            raise self._fail("write", error) from error
        self._write_number = number
        self.unflushed.key_lists.after_write(batch)
        if batch.range_deletes:
            self._must_reclaim = True

    def _list_slow_range(self) -> None:
        """This is part of a write, so that no other write can happen during the scan."""
        if bounds := self.unflushed.tombstones.take_slow_range():
            lower, upper = bounds
            tombstones = self.unflushed.tombstones.between(lower, upper)
            try:
                keys = (lower[:1] + key for key, _ in self._scan(lower, upper))
                self.unflushed.key_lists.create(lower, upper, keys, tombstones)
            except StorageError:  # The next scan of the range reports the damage.
                return

    def sync(self) -> None:
        with self._syncing:
            self._refuse_after_failure()
            try:
                match self._role:
                    case Role.LOG:
                        self._sync_log()
                    case Role.STATE:
                        written, self.unflushed = self._written_bytes, Unflushed()
                        self._database.flush(wait=True)
                        self._flushed_bytes = written
                        system.flush_drive(self._files)
            except Exception as error:  # rocksdict raises nothing more precise
                raise self._fail("sync", error) from error

    def _sync_log(self) -> None:
        if self._mark is not None and self._fsync:
            number = self._write_number
            self._database.flush_wal(sync=True)
            system.flush_drive(self._files)
            self._mark.advance(number)
        if self._must_reclaim:
            # The compaction that frees the disk space starts once the range delete is in a file.
            # Without this flush, an idle log would keep its size.
            self._must_reclaim = False
            self._database.flush(wait=False)

    def write_buffer_bytes(self) -> int:
        """The memory that `start_flush` would free."""
        with self._if_idle() as is_idle:
            size = self._property("rocksdb.cur-size-active-mem-table") if is_idle else 0
        return max(size - int(self._memory.write_buffer_bytes * BLOOM_RATIO), 0)

    def start_flush(self) -> None:
        """Flush the write buffer in the background."""
        with self._if_idle() as is_idle:
            try:
                if is_idle:
                    self._database.flush(wait=False)
            except Exception as error:  # rocksdict raises nothing more precise
                raise self._fail("flush", error) from error

    @contextmanager
    def _if_idle(self) -> Generator[bool]:
        """Keep the engine open. Yields False if it is closed, or another thread is flushing it."""
        is_locked = self._syncing.acquire(blocking=False)
        try:
            yield is_locked and not self._closed
        finally:
            if is_locked:
                self._syncing.release()

    def checkpoint(self, path: Path) -> None:
        """See checkpoint.py. This flushes while it holds the GIL, so call `sync` before."""
        self._refuse_after_failure()
        try:
            Checkpoint(self._database).create_checkpoint(str(path))
        except Exception as error:  # rocksdict raises nothing more precise
            raise storage_error(
                f"cannot create a checkpoint of {self._path}", error, self._folder
            ) from error

    def reclaim(self, min_free_bytes: int | None = None, max_held_bytes: int | None = None) -> bool:
        with self._reclaiming:
            if self._closed:
                return True
            if not self._rewrite.is_waiting or max_held_bytes is None:
                self._rewrite = _Rewrite()
            try:
                if not self._must_wait(max_held_bytes):
                    self._continue_rewrite(min_free_bytes, max_held_bytes)
            except Exception as error:  # rocksdict raises nothing more precise
                if not self._closed:  # otherwise `close` has cancelled it
                    raise self._fail("compact", error) from error
            return not self._rewrite.is_waiting

    def _must_wait(self, max_held_bytes: int | None) -> bool:
        self._rewrite.is_waiting = False
        if max_held_bytes is not None and (held := self._held_files()):
            sizes, blobs = (
                compaction_space.live_bytes(self._database),
                compaction_space.blob_files(self._database),
            )
            size = sum(sizes.get(file, 0) for file in held)
            garbage = sum(blobs[file].garbage_bytes for file in blobs.keys() - held)
            self._rewrite.is_waiting = rewrites.must_wait(size, max_held_bytes, garbage)
        return self._rewrite.is_waiting

    def _continue_rewrite(self, min_free_bytes: int | None, max_held_bytes: int | None) -> None:
        if self._rewrite.newest_blob_file is None:
            written, flushes_all = self._written_bytes, not self._rewrite.next_key
            cutoff = self._blob_cutoff
            if not self._rewrite_tables(min_free_bytes, max_held_bytes, cutoff, CompactOptions()):
                return
            if flushes_all:
                self._flushed_bytes = written
        self._rewrite_blob_files(min_free_bytes, max_held_bytes)

    def _rewrite_tables(
        self,
        min_free_bytes: int | None,
        max_held_bytes: int | None,
        cutoff: float,
        options: CompactOptions,
    ) -> bool:
        """Complete a pass over all keys, in parts. Returns False if it stops before a part."""
        rewrite, room = self._rewrite, self._room_bytes(min_free_bytes)
        # RocksDB cannot interrupt a step. A hold that begins meanwhile keeps all its old files.
        step = math.inf if max_held_bytes is None else max(max_held_bytes, rewrites.STEP_BYTES)
        # Each pass rewrites all tables, so smaller copies would multiply the disk writes.
        copied = max(step, self._property("rocksdb.live-sst-files-size"))
        self._set_blob_cutoff(
            cutoff, room, min(compaction_space.REWRITE_SHARE, copied / max(room, 1))
        )
        while not self._must_wait(max_held_bytes):
            if (room := self._room_bytes(min_free_bytes)) < 0 and min_free_bytes is not None:
                break
            size = max(COMPACTION_BYTES, min((1 - compaction_space.REWRITE_SHARE) * room, step))
            end = compaction_space.end_of_part(self._database, rewrite.next_key, size)
            self._database.compact_range(rewrite.next_key or None, end, options)
            rewrite.next_key = b"" if end is None else end + b"\0"
            if end is None:
                return True
        return False

    def _rewrite_blob_files(self, min_free_bytes: int | None, max_held_bytes: int | None) -> None:
        """Copy the oldest files that fit. This makes room for the next ones."""
        options = CompactOptions()
        options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
        files = compaction_space.live_blob_bytes(self._database)
        if self._rewrite.newest_blob_file is None:
            self._rewrite.newest_blob_file = max(files, default=0)
        while files and (oldest := min(files)) <= self._rewrite.newest_blob_file:
            garbage, blobs = self._blob_bytes()
            room = compaction_space.REWRITE_SHARE * self._room_bytes(min_free_bytes)
            is_clean = garbage <= rewrites.NEGLIGIBLE_SHARE * blobs
            is_done = is_clean and max(files.values()) <= _LARGE_BLOB_BYTES
            if is_done or files[oldest] > room:
                break
            self._garbage_before_copying = garbage
            is_complete = self._rewrite_tables(min_free_bytes, max_held_bytes, 1.0, options)
            self._garbage_before_copying = None
            if not is_complete or oldest in (
                files := compaction_space.live_blob_bytes(self._database)
            ):
                break
        if files:
            self._set_blob_cutoff(0.0)  # until the next review

    def _room_bytes(self, min_free_bytes: int | None) -> int:
        """The room beside the new tables of one compaction. Copies of blob files must fit in it."""
        tables = self._property("rocksdb.live-sst-files-size") + self._unflushed_bytes()
        free = disk_usage(self._files).free
        return rewrites.room_bytes(free, min_free_bytes or 0, min(tables, COMPACTION_BYTES))

    def size_bytes(self) -> int:
        try:
            files = os.scandir(self._path)
            others = (file for file in files if not file.name.endswith((".sst", ".blob")))
            return sum(map(_file_bytes, others)) + self._live_file_bytes()
        except OSError, StorageError:
            if self._closed:  # a snapshot has replaced the engine in the meantime
                return 0
            raise

    def data_bytes(self) -> int:
        return self._live_file_bytes() + self._unflushed_bytes()

    def _unflushed_bytes(self) -> int:
        buffers = self._property("rocksdb.cur-size-all-mem-tables")
        # RocksDB may have flushed by itself.
        self._flushed_bytes = max(self._flushed_bytes, self._written_bytes - buffers)
        return self._written_bytes - self._flushed_bytes

    def review_garbage(self, quota_bytes: int = 0, work_seconds: float = 0.0) -> bool:
        if not self._reclaiming.locked():
            try:
                self._review_blob_cutoff()
            except Exception as error:  # rocksdict raises nothing more precise
                raise self._fail("configure", error) from error
        unflushed = self._current_unflushed()
        unflushed.replay_seconds += work_seconds
        return (
            (quota_bytes > 0 and wastes_quota(self._unflushed_bytes(), quota_bytes))
            or slows_scans(unflushed)
            or slows_start(unflushed, [engine.unflushed for engine in self._memory.engines.copy()])
            or (
                (size := unflushed.garbage_bytes) > 0 and is_worth_flushing(size, self.data_bytes())
            )
        )

    def _review_blob_cutoff(self) -> None:
        """Listing the files blocks the event loop for milliseconds, so it needs a change."""
        garbage, blobs = self._blob_bytes()
        free = disk_usage(self._files).free if blobs else 0
        holds = sum(bool(hold.files) for hold in self._holds)
        values = (garbage, blobs, free // _FREE_STEP_BYTES, self._blob_cutoff, holds)
        if values != self._reviewed:
            self._reviewed = values
            cutoff = BLOB_AGE_CUTOFF if self._should_copy_blobs(garbage, blobs, free) else 0.0
            self._set_blob_cutoff(cutoff, free, compaction_space.BACKGROUND_SHARE)

    def _should_copy_blobs(self, garbage: int, blobs: int, free: int) -> bool:
        """Whether compactions should copy blob files in order to free their garbage.

        Compactions copy the oldest files first, and held files are the oldest ones. They reach the
        garbage of newer files only after they have copied all held files, so these copies must fit.
        """
        numbers = self._held_files()
        files = compaction_space.blob_files(self._database) if numbers and blobs else {}
        held = [files[number] for number in numbers & files.keys()]
        room = rewrites.room_bytes(free, 0, rewrites.STEP_BYTES)
        if held and sum(file.live_bytes for file in held) > room:
            return False
        return is_worth_copying(garbage - sum(file.garbage_bytes for file in held), blobs, free)

    def _blob_bytes(self) -> tuple[int, int]:
        """The garbage in the blob files, and their whole size."""
        garbage = self._property("rocksdb.live-blob-file-garbage-size")
        return garbage, self._property("rocksdb.live-blob-file-size")

    def _set_blob_cutoff(self, cutoff: float, room_bytes: int = 0, share: float = 0.0) -> None:
        """Set this cutoff, or a lower one whose copies fit into a share of the room.

        RocksDB syncs its OPTIONS file while rocksdict holds the GIL, so changes must be rare.
        """
        garbage, blobs = self._blob_bytes()
        if cutoff and blobs - garbage > share * room_bytes:
            sizes = [*compaction_space.live_blob_bytes(self._database).values()]
            cutoff = compaction_space.fitting_cutoff(sizes, cutoff, room_bytes, share)
        if cutoff != self._blob_cutoff:
            self._database.set_options({"blob_garbage_collection_age_cutoff": str(cutoff)})
            self._blob_cutoff = cutoff

    def _current_unflushed(self) -> Unflushed:
        """RocksDB does not report its flushes, so look whether it has a new write buffer."""
        rows = self._property("rocksdb.num-entries-active-mem-table")
        buffer = self._database.latest_sequence_number() - rows
        if buffer != self.unflushed.buffer:
            self.unflushed = Unflushed(buffer)
        return self.unflushed

    def _live_file_bytes(self) -> int:
        tables = self._property("rocksdb.live-sst-files-size")
        if (before := self._garbage_before_copying) is None:
            return tables + self._property("rocksdb.live-blob-file-size")
        garbage, blobs = self._blob_bytes()
        return tables + blobs - max(garbage - before, 0)

    def estimate_rows(self) -> int:
        """RocksDB's estimate, which is inaccurate until deletes are compacted."""
        return self._property("rocksdb.estimate-num-keys")

    def _property(self, name: str) -> int:
        try:
            return self._database.property_int_value(name) or 0
        except Exception as error:  # rocksdict raises nothing more precise
            raise storage_error(f"cannot read {self._path}", error, self._folder) from error

    def close(self) -> None:
        """Release the directory, and end running scans with an error. May be called twice."""
        with self._syncing:
            if self._closed:
                return
            self._closed = True
            with self._loads_changed:
                self._loads_changed.wait_for(lambda: not self._loads)
            self._memory.engines.discard(self)
            cancelled, folder = self._reclaiming.locked(), self._folder
            if cancelled:
                self._database.cancel_all_background(wait=False)
            # An iterator that is still referenced would keep RocksDB's lock.
            for scan in self._scans:
                scan.invalidate()
            try:
                with self._reclaiming:
                    self._database.close()
                self._folder = None
            except Exception as error:  # rocksdict raises nothing more precise
                # RocksDB has closed nevertheless. It repeats an earlier failure, which was
                # reported, or it reports that the compaction was cancelled.
                if self._failure is None and not cancelled:
                    raise storage_error(
                        f"cannot close {self._path}", error, self._folder
                    ) from error
            finally:
                if self._mark is not None:
                    self._mark.close()
                if folder is not None:
                    folder.close_later()

    @property
    def _files(self) -> Path:
        return self._path if (folder := self._folder) is None else folder.path

    def _refuse_lost_writes(self) -> None:
        if self._mark is None:
            return
        try:
            stored: bytes | None = self._database.get(_WRITE_NUMBER_KEY)
        except Exception as error:  # rocksdict raises nothing more precise
            raise storage_error(f"cannot read {self._path}", error, self._folder) from error
        self._write_number = int.from_bytes(stored, "big") if stored is not None else 0
        if self._write_number < self._mark.number:
            raise StorageError(
                f"{self._path} has lost writes: it ends at write {self._write_number}, but write"
                f" {self._mark.number} had been synced. The disk has damaged or lost a part of"
                f" it; {REPLACE_NODE}"
            )

    def _keep_recovered_writes(self) -> None:
        try:
            system.flush_drive(self._files)
        except OSError as error:
            raise self._fail("sync", error) from error

    def _refuse_after_failure(self) -> None:
        if self._failure is not None:
            raise StorageError(f"refused after an earlier failure: {self._failure}")

    def _fail(self, action: str, error: Exception) -> StorageError:
        self._failure = storage_error(f"cannot {action} {self._path}", error, self._folder)
        return self._failure


def _upper_bound(family: Family, end: bytes | None) -> bytes:
    return bytes([family[0] + 1]) if end is None else family + end


def _open_folder(path: Path, reach: Reach, *, create: bool) -> PinnedFolder:
    try:
        if create:
            reach(path).mkdir(parents=True, exist_ok=True)
        folder = PinnedFolder(reach(path), shown=path)
    except OSError as error:
        is_lost = isinstance(error, FileNotFoundError) and not create
        advice = f"; {REPLACE_NODE}" if is_lost else ""
        raise StorageError(f"cannot open {path}: {error.strerror}{advice}") from error
    # Within one process, RocksDB compares only paths, and each pinned path is different.
    status = os.fstat(folder.descriptor)
    other = _folders.get((status.st_dev, status.st_ino))
    if other is not None and other.is_open:
        folder.close()
        raise DataDirectoryInUse(f"cannot open {path}: it is open already")
    _folders[status.st_dev, status.st_ino] = folder
    return folder


def _open_mark(folder: PinnedFolder, *, create: bool) -> SyncMark:
    try:
        if create and not (folder.path / "CURRENT").exists():
            SyncMark.create_if_missing(folder.path)
        return SyncMark.open(folder.path)
    except OSError as error:
        message = f"cannot open {folder.path}: {error.strerror}"
        raise StorageError(folder.readable(message)) from error
    except StorageError as error:
        raise StorageError(folder.readable(str(error))) from error


def _request_compaction(native: WriteBatch, start: bytes, end: bytes) -> None:
    """Make RocksDB free the disk space of a deleted range, even if nothing else is written.

    RocksDB does not count range deletes when it selects files to compact. It counts deletes of
    single keys, so this function adds enough of them within the range. They are stored with the
    range delete, so the compaction also takes place after a restart.
    """
    for number in range(COMPACTION_DELETES):
        key = start + number.to_bytes(2, "big")
        if key < end:
            native.delete(key)


def _set_threads(count: int) -> None:
    """Set how many threads flush, and how many compact, for all databases of the process."""
    environment = Env()
    environment.set_high_priority_background_threads(count)
    environment.set_low_priority_background_threads(count)


def _file_bytes(entry: os.DirEntry[str]) -> int:
    try:
        return entry.stat().st_size
    except FileNotFoundError:  # a compaction has deleted it in the meantime
        return 0
