"""Tests the features of RocksEngine: lock, close during a sync, free disk space, errors."""

import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from unittest.mock import Mock, patch

import psutil
import pytest

from kvorum._base.protocol.declined import DECLINED
from kvorum.errors import DataDirectoryInUse, StorageError
from kvorum.limits import KIB, MIB
from kvorum_node.storage.data_directory import Storage
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.file_budget import MIN_DATABASE_FILES
from kvorum_node.storage.memory_budget import MIN_MEMORY_BYTES, EngineBudget, MemoryBudget
from kvorum_node.storage.rocks import MIN_BLOB_BYTES, RocksEngine, Role, SharedMemory
from tests.support.platforms import needs_unix

pytestmark = pytest.mark.slow

LOG = Family.LOG


def open_log(path: Path) -> RocksEngine:
    return RocksEngine.open(path, Role.LOG)


def write(engine: RocksEngine, key: bytes, value: bytes) -> None:
    batch = Batch()
    batch.put(LOG, key, value)
    engine.write(batch)


def test_a_second_engine_on_the_directory_is_refused(tmp_path: Path) -> None:
    engine = open_log(tmp_path / "log")
    with pytest.raises(DataDirectoryInUse):
        open_log(tmp_path / "log")
    engine.close()
    open_log(tmp_path / "log").close()


def test_a_sync_of_the_log_calls_fsync(tmp_path: Path) -> None:
    """Tests that kill processes cannot find a missing fsync: the kernel still has their writes."""
    with closing(open_log(tmp_path / "log")) as engine:
        write(engine, b"a", b"")
        with patch.object(engine, "_database", wraps=engine._database) as database:
            engine.sync()
        database.flush_wal.assert_called_once_with(sync=True)


def test_a_row_in_a_file_is_cached_after_it_was_loaded(tmp_path: Path) -> None:
    with closing(RocksEngine.open(tmp_path, Role.STATE)) as engine:
        write(engine, b"a", b"1")
        assert (engine.get_cached(LOG, b"a"), engine.get_cached(LOG, b"b")) == (b"1", None)
        engine.sync()
        assert engine.get_cached(LOG, b"a") is DECLINED
        assert engine.load([(LOG, b"b"), (LOG, b"a")]) == [None, b"1"]
        assert engine.get_cached(LOG, b"a") == b"1"


def test_a_row_is_not_cached_if_the_index_of_its_file_is_not(tmp_path: Path) -> None:
    with closing(RocksEngine.open(tmp_path, Role.STATE)) as engine:
        write(engine, b"a", b"1")
        engine.reclaim()  # Only the files of level 0 keep their whole index in the cache.
    with closing(RocksEngine.open(tmp_path, Role.STATE)) as engine:
        assert engine.get_cached(LOG, b"a") is DECLINED


def test_an_absent_row_is_not_fetched_because_that_leaks_memory(tmp_path: Path) -> None:
    with (
        closing(RocksEngine.open(tmp_path, Role.STATE)) as engine,
        patch.object(engine, "_database", wraps=engine._database) as database,
    ):
        assert engine.get_cached(LOG, b"a") is None
        database.key_may_exist.assert_called_once_with(LOG + b"a")


def test_an_engine_works_and_closes_while_threads_load_rows(tmp_path: Path) -> None:
    """rocksdict refuses some calls with "Already borrowed" while another thread is inside it."""
    engine, started = RocksEngine.open(tmp_path / "state", Role.STATE), threading.Barrier(5)
    write(engine, b"a", bytes(MIB))

    def load() -> None:
        started.wait()
        while True:
            engine.load([(LOG, b"a")] * 8)

    with ThreadPoolExecutor(4) as threads, closing(engine):
        loads = [threads.submit(load) for _ in range(4)]
        started.wait()
        engine.sync()
        write(engine, b"b", b"")
        engine.review_garbage()
        engine.checkpoint(tmp_path / "checkpoint")
        engine.reclaim()
    assert all("the engine is closed" in str(one.exception()) for one in loads)
    RocksEngine.open(tmp_path / "state", Role.STATE).close()


def test_an_open_scan_does_not_keep_the_directory_locked(tmp_path: Path) -> None:
    engine = open_log(tmp_path / "log")
    write(engine, b"a", b"")
    held = engine.scan(LOG, b"", None)
    engine.close()
    open_log(tmp_path / "log").close()
    with pytest.raises(StorageError, match="closed"):
        next(held)


def test_a_missing_engine_is_only_created_on_request(tmp_path: Path) -> None:
    for role in Role:
        with pytest.raises(StorageError):
            RocksEngine.open(tmp_path / role.value, role, create=False)


def test_a_file_instead_of_a_directory_is_a_storage_error(tmp_path: Path) -> None:
    (tmp_path / "log").write_text("")
    for role in Role:
        with pytest.raises(StorageError):
            RocksEngine.open(tmp_path / "log", role)


@pytest.mark.parametrize("role", list(Role))
def test_close_waits_for_a_sync_that_is_running(tmp_path: Path, role: Role) -> None:
    """Every sync in the other thread succeeds, or fails because the engine is closed."""
    for round_number in range(5):
        engine = RocksEngine.open(tmp_path / "engine", role)
        failures: list[StorageError] = []
        synced = threading.Event()

        def sync_until_closed(
            engine: RocksEngine = engine,
            failures: list[StorageError] = failures,
            synced: threading.Event = synced,
        ) -> None:
            while not failures:
                try:
                    engine.sync()
                except StorageError as error:
                    failures.append(error)
                synced.set()

        write(engine, b"%d" % round_number, os.urandom(4 * MIB))
        thread = threading.Thread(target=sync_until_closed)
        thread.start()
        assert synced.wait(30)
        engine.close()
        thread.join(30)
        assert [str(failure).endswith("is closed") for failure in failures] == [True]


@pytest.mark.parametrize("reopen", [False, True], ids=["sync", "reopen"])
@pytest.mark.parametrize(
    "value_bytes", [pytest.param(4 * 1024, marks=pytest.mark.slow), 256 * 1024]
)
@pytest.mark.parametrize("role", list(Role))
def test_a_range_delete_frees_disk_space(
    tmp_path: Path, role: Role, value_bytes: int, *, reopen: bool
) -> None:
    """No other writes are needed, nor as many files as RocksDB compacts for their number.

    Large values are in blob files. The blob file with the last four values remains.
    """
    engine = RocksEngine.open(tmp_path / "engine", role)
    rng = random.Random(1)
    count = 48 * MIB // value_bytes
    for first in range(0, count, 16):
        batch = Batch()
        for number in range(first, first + 16):
            batch.put(LOG, b"%08d" % number, rng.randbytes(value_bytes))
        engine.write(batch)
    engine.sync()
    assert engine.size_bytes() > 45 * MIB
    batch = Batch()
    batch.delete_range(LOG, b"%08d" % 0, b"%08d" % (count - 4))
    engine.write(batch)
    if reopen:
        engine.close()
        engine = RocksEngine.open(tmp_path / "engine", role)
    else:
        engine.sync()
    deadline = time.monotonic() + 60
    while engine.size_bytes() > 20 * MIB:
        assert time.monotonic() < deadline, f"still {engine.size_bytes()} bytes"
        time.sleep(0.05)
    assert len(list(engine.scan(LOG, b"", None))) == 4
    engine.close()


@pytest.mark.parametrize("value_bytes", [500, 100_000])
def test_deleted_records_free_their_disk_space(tmp_path: Path, value_bytes: int) -> None:
    """A sync must free the disk space without other writes. Large values are in blob files."""
    engine = RocksEngine.open(tmp_path / "state", Role.STATE)
    rng = random.Random(1)
    keys = [b"%08d" % number for number in range(20 * MIB // value_bytes)]
    for batch_keys in (keys[first::100] for first in range(100)):
        batch = Batch()
        for key in batch_keys:
            batch.put(Family.DATA, key, rng.randbytes(value_bytes))
        engine.write(batch)
    engine.sync()
    assert engine.size_bytes() > 20 * MIB
    batch = Batch()
    for key in keys:
        batch.delete(Family.DATA, key)
    engine.write(batch)
    engine.sync()
    deadline = time.monotonic() + 60
    while engine.size_bytes() > 2 * MIB:
        assert time.monotonic() < deadline, f"still {engine.size_bytes()} bytes"
        time.sleep(0.05)
    engine.close()


@pytest.mark.parametrize("files", [1, 4])
def test_reclaim_frees_the_space_of_some_large_values(tmp_path: Path, files: int) -> None:
    """RocksDB itself keeps the newest blob files, and those that still have most of their data."""
    with closing(RocksEngine.open(tmp_path, Role.STATE)) as engine:
        values = {b"%02d" % key: random.Random(key).randbytes(100_000) for key in range(40)}
        for number, (key, value) in enumerate(values.items(), 1):
            write(engine, key, value)
            if number % (40 // files) == 0:
                engine.sync()
        batch = Batch()
        for key in [*values][::5]:
            batch.delete(LOG, key)
            del values[key]
        engine.write(batch)
        engine.reclaim()
        assert engine.data_bytes() < 3_300_000
        assert sum(file.stat().st_size for file in tmp_path.glob("*.blob")) < 3_300_000
        assert dict(engine.scan(LOG, b"", None)) == values


@pytest.mark.parametrize("idle_bytes", [0, 100, 256 * KIB])
def test_idle_engines_do_not_make_a_busy_one_flush(tmp_path: Path, idle_bytes: int) -> None:
    """Each idle engine was written once, or never. The budget is an eighth of the smallest one."""
    buffer_bytes = MemoryBudget.of(MIN_MEMORY_BYTES).state.write_buffer_bytes // 8
    memory = SharedMemory(EngineBudget(buffer_bytes))
    with ExitStack() as stack:
        busy, *idle = engines = [
            stack.enter_context(closing(RocksEngine.open(path, Role.STATE, budget=memory)))
            for path in (tmp_path / str(number) for number in range(33))
        ]
        for engine in idle if idle_bytes else ():
            for number in range(8):
                write(engine, b"%d" % number, bytes(idle_bytes // 8))
        for number in range(2_000):
            write(busy, b"%d" % number, bytes(100))
        assert busy._property("rocksdb.num-entries-active-mem-table") == 2_000
        buffered = sum(engine._property("rocksdb.cur-size-active-mem-table") for engine in engines)
        assert buffered < 4 * buffer_bytes


@needs_unix("limit on open files")
def test_an_engine_keeps_only_its_share_of_files_open(tmp_path: Path) -> None:
    before = psutil.Process().num_fds()
    with closing(RocksEngine.open(tmp_path, Role.STATE, max_files=MIN_DATABASE_FILES)) as engine:
        engine._database.set_options({"disable_auto_compactions": "true"})  # they use spare files
        keys = [b"%02d" % number for number in range(20)]
        for key in keys:
            write(engine, key, bytes(MIN_BLOB_BYTES))
            engine.sync()
        assert all(engine.get(LOG, key) for key in keys)
        assert psutil.Process().num_fds() - before <= MIN_DATABASE_FILES


def test_state_writes_no_wal(tmp_path: Path) -> None:
    """The log has the same data already, and a second WAL would double the cost of each write."""
    engine = RocksEngine.open(tmp_path / "state", Role.STATE)
    write(engine, b"a", bytes(MIB))
    assert engine.size_bytes() < MIB // 2
    engine.close()


def test_the_write_number_continues_after_a_restart(tmp_path: Path) -> None:
    """Otherwise, the mark would refuse the log, or accept a damaged one."""
    for expected in range(1, 4):
        engine = open_log(tmp_path / "log")
        write(engine, b"a", b"")
        engine.sync()
        engine.close()
        assert int.from_bytes((tmp_path / "log" / "SYNCED").read_bytes()[:8], "big") == expected


@pytest.mark.parametrize(("work", "step"), [("reclaim", "compact_range"), ("sync", "flush")])
def test_buffered_data_counts_until_it_is_in_a_file(tmp_path: Path, work: str, step: str) -> None:
    """Otherwise a namespace would accept writes beyond its quota in the meantime."""
    with closing(RocksEngine.open(tmp_path, Role.STATE)) as engine:
        write(engine, b"a", random.Random(0).randbytes(20_000))
        sizes, database = [], Mock(wraps=engine._database)
        getattr(database, step).side_effect = lambda *_, **__: sizes.append(engine.data_bytes())
        with patch.object(engine, "_database", database):
            getattr(engine, work)()
        assert sizes[0] >= 20_000


def test_close_cancels_a_running_reclaim(tmp_path: Path) -> None:
    engine = RocksEngine.open(tmp_path / "state", Role.STATE)
    for half in range(4):
        for number in range(half, 2000, 2):
            write(engine, b"%d" % number, random.Random(number).randbytes(10_000))
        engine.sync()
    errors: list[Exception] = []

    def reclaim() -> None:
        try:
            engine.reclaim()
        except StorageError as error:
            errors.append(error)

    thread = threading.Thread(target=reclaim)
    thread.start()
    engine.close()
    thread.join()
    assert errors == []
    engine.reclaim()  # does nothing on a closed engine
    reopened = RocksEngine.open(tmp_path / "state", Role.STATE)
    assert sum(1 for _ in reopened.scan(LOG, b"", None)) == 2000
    reopened.close()


@pytest.mark.skipif(
    not Path("/proc/thread-self/io").exists(),
    reason="needs the bytes that a thread has read: Linux",
)
def test_a_lookup_in_a_large_file_reads_little_data(tmp_path: Path) -> None:
    """The cache does not keep a block that is larger than one of its shards (usually 1 MiB).

    This test uses a single shard, which is smaller than the whole index of the file.
    """
    budget = EngineBudget(cache_bytes=128 * KIB)
    engine = RocksEngine.open(tmp_path / "state", Role.STATE, budget=budget)
    for half in range(2):  # a compaction merges them into one file
        for first in range(half, 300_000, 10_000):
            batch = Batch()
            for number in range(first, first + 10_000, 2):
                batch.put(Family.DATA, b"%08d" % number, b"")
            engine.write(batch)
        engine.sync()
    engine.reclaim()
    engine.get(Family.DATA, b"%08d" % 1)  # opens the file
    before = _read_bytes()
    for number in range(100):
        assert engine.get(Family.DATA, b"%08d?" % (number * 3000)) is None
        assert engine.get(Family.DATA, b"%08d" % (number * 3000)) is not None
    assert _read_bytes() - before < 4 * MIB
    engine.close()


def _read_bytes() -> int:
    """The number of bytes that this thread has read from files, including the page cache."""
    fields = dict(
        line.split(": ") for line in Path("/proc/thread-self/io").read_text().splitlines()
    )
    return int(fields["rchar"])


@pytest.mark.parametrize("role", list(Role))
def test_an_engine_has_its_options_after_every_start(tmp_path: Path, role: Role) -> None:
    """Otherwise, RocksDB would keep its first memory settings, and have no Bloom filter."""
    for mebibytes in (11, 11, 17):
        budget = EngineBudget(write_buffer_bytes=6 * MIB, cache_bytes=mebibytes * MIB)
        engine = RocksEngine.open(tmp_path / "engine", role, budget=budget)
        capacity = engine._database.property_int_value("rocksdb.block-cache-capacity")
        assert capacity == mebibytes * MIB
        newest = max((tmp_path / "engine").glob("OPTIONS-*"), key=lambda path: path.name)
        options = newest.read_text()
        assert f"  write_buffer_size={6 * MIB}\n" in options
        assert "filter_policy=bloomfilter" in options
        write(engine, b"%d" % mebibytes, b"")
        engine.close()


def test_each_engine_of_a_data_directory_has_its_own_options(tmp_path: Path) -> None:
    budget = MemoryBudget.of(4096 * MIB)
    with closing(Storage.open(tmp_path / "n1", None, budget=budget)) as storage:
        capacities = [
            engine._database.property_int_value("rocksdb.block-cache-capacity")
            for engine in (storage.log, storage.state)
            if isinstance(engine, RocksEngine)
        ]
    assert capacities == [budget.log.cache_bytes, budget.state.cache_bytes]


@pytest.mark.parametrize("role", Role)
@pytest.mark.parametrize("name", ["MANIFEST-*", "CURRENT"])
@pytest.mark.parametrize("kept_bytes", [None, 0, 10])
def test_a_torn_or_missing_manifest_is_reported_with_the_remedy(
    tmp_path: Path, role: Role, name: str, kept_bytes: int | None
) -> None:
    with closing(RocksEngine.open(tmp_path, role)) as engine:
        write(engine, b"key", b"value")
        engine.sync()
    [file] = tmp_path.glob(name)
    if kept_bytes is None:
        file.unlink()
    else:
        os.truncate(file, kept_bytes)
    with pytest.raises(StorageError, match=r"cannot open .*; replace this node, but keep"):
        RocksEngine.open(tmp_path, role, create=False)
