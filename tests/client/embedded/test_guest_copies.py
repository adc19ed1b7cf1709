"""A guest answers gets from copies, which must never be older than the store."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from concurrent import futures
from contextlib import ExitStack
from unittest.mock import Mock, patch

import pytest

import kvorum
from kvorum import NamespaceNotFound, StorageError, SyncTransaction, limits
from kvorum._base.threads.loop_thread import LoopThread
from kvorum._transport.cluster.backend import ClusterBackend
from kvorum._transport.shared_directory import guest_copies
from kvorum.patterns.sync import batch_get
from kvorum_node.storage.directory_lock import last_pid
from tests.support.client.backends import backend_of
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.programs import BEGINNING, run_program
from tools.linearizability.models import Read, Register, Write
from tools.linearizability.search import Operation, Outcome, check

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def ordered_memory(monkeypatch):
    """Let the guests in this process use their copies for all reads, also on ARM."""
    monkeypatch.setattr(guest_copies, "HAS_ORDERED_MEMORY", True)


@pytest.fixture
def owner(tmp_path):
    with kvorum.open_sync(tmp_path / "data", timeout=DEADLINE_SECONDS) as kv:
        yield kv


@pytest.fixture
def guest(owner, tmp_path):
    with kvorum.open_sync(tmp_path / "data", timeout=DEADLINE_SECONDS) as kv:
        kv.put("a", [1], ttl=1000)
        yield kv


READS = [
    lambda kv, key: kv.get(key),
    lambda kv, key: kv.atomic().get(key).commit().results[0],
    lambda kv, key: kv.run(lambda kv: kv.get(key)),
    lambda kv, key: batch_get(kv, [key, "{a}absent"]).entries[key],
]
"""A record, a call in the calling thread, and two calls in the event loop."""


def values(kv, key="a"):
    """The value of the key, which is the same on each route."""
    entries = [read(kv, key) for read in READS]
    assert entries == [entries[0]] * len(READS)
    return entries[0] and entries[0].value


class AskedTheOwner(Exception):
    pass


def without_the_owner():
    """Let each call that leaves the guest fail."""
    return patch.multiple(
        ClusterBackend, call=(fail := Mock(side_effect=AskedTheOwner)), call_here=fail
    )


@pytest.mark.parametrize("partitions", [None, 0, 4])
def test_repeated_reads_need_no_round_trip(owner, guest, partitions):
    if partitions is not None:
        owner.namespaces.create("shop", partitions=partitions)
        owner, guest = owner.namespace("shop"), guest.namespace("shop")
    owner.put("a", [1], ttl=1000)
    values(guest), values(guest, "{a}absent")
    revision = owner.put("{a}other", 1)
    with without_the_owner():
        guest.get("a").value.append("of this caller")
        assert (values(guest), values(guest, "{a}absent")) == ([1], None)
        assert batch_get(guest, ["a", "{a}absent"]).revision == revision


@pytest.mark.parametrize(
    "change",
    [
        lambda kv: kv.put("a", 2),
        lambda kv: kv.delete("a"),
        lambda kv: kv.delete_range("a"),
        lambda kv: kv.touch("a", 5000),
        lambda kv: kv.persist("a"),
    ],
    ids=["put", "delete", "range", "touch", "persist"],
)
def test_a_change_ends_the_copy(owner, guest, change):
    values(guest)
    before = guest.get("a")
    change(owner)
    values(guest)
    assert guest.get("a") == owner.get("a") != before


def test_reads_of_the_past_and_conditions_go_to_the_owner(owner, guest):
    first = guest.get("a").revision
    owner.put("a", 2)
    assert values(guest) == 2
    assert guest.get("a", revision=first).value == [1]
    assert values(guest) == 2
    with pytest.raises(kvorum.Conflict):
        guest.atomic().check("a", revision=first).get("a").commit()


@pytest.mark.parametrize("ends_by", ["ttl", "lease"])
@pytest.mark.parametrize("read", READS)
def test_a_copy_does_not_outlive_its_key(owner, guest, ends_by, read):
    """The owner may be too busy to delete the key in time, so nothing announces its end."""
    if ends_by == "lease":
        owner.put("a", 1, lease=owner.leases.grant(1000))
    assert read(guest, "a")
    later = guest_copies.steady_ns() + 1000 * 10**9
    later_clock = patch.object(guest_copies, "steady_ns", lambda: later)
    with later_clock, without_the_owner(), pytest.raises(AskedTheOwner):
        read(guest, "a")


def test_without_ordered_memory_only_plain_gets_use_copies(owner, guest, monkeypatch):
    monkeypatch.setattr(guest_copies, "HAS_ORDERED_MEMORY", False)
    monkeypatch.setattr(guest_copies.ChangeTable, "version", lambda *_: 0)  # The counters are late.
    values(guest)
    with without_the_owner():
        assert guest.get("a") == guest.run(lambda kv: kv.get("a"))
    owner.atomic().put("a", 2).put("b", 2).commit()

    def body(transaction: SyncTransaction) -> None:
        assert transaction.get("a").value == transaction.get("b").value

    guest.transaction().run(body)
    assert guest.atomic().get("a").commit().results[0].value == 2


def test_a_stale_read_leaves_no_copy(guest):
    """A new owner answers it before it has applied the log that a crash has left."""
    guest.get("a", consistency="stale")
    with without_the_owner(), pytest.raises(AskedTheOwner):
        guest.get("a")


def test_a_read_that_races_with_a_write_leaves_no_old_value(owner, guest):
    send = ClusterBackend.call

    async def overtaken(*arguments, **options):
        reply = await send(*arguments, **options)
        await asyncio.to_thread(owner.put, "a", 2)
        return reply

    with patch.object(ClusterBackend, "call", overtaken):
        assert guest.run(lambda kv: kv.get("a")).value == [1]
    assert values(guest) == 2


def test_a_dropped_namespace_ends_its_copies(owner, guest):
    owner.namespaces.create("shop")
    shop = guest.namespace("shop")
    assert values(shop) is None
    owner.namespaces.drop("shop")
    with pytest.raises(NamespaceNotFound):
        shop.get("a")


@pytest.mark.parametrize("read", READS)
def test_a_replaced_directory_ends_all_copies(guest, tmp_path, read):
    values(guest)
    with patch.object(backend_of(guest)._owner.copies, "_is_current", lambda: True):
        (tmp_path / "data").rename(tmp_path / "old")
        with pytest.raises(StorageError, match="moved"):
            read(guest, "a")


def test_the_memory_of_copies_is_limited(owner, guest, monkeypatch):
    monkeypatch.setattr(limits, "MAX_GUEST_COPIES_BYTES", 64_000)
    owner.put("large", "x" * 64_000)
    for number in range(60):
        owner.put(f"k{number}", "x" * 1900)
        guest.get(f"k{number}"), guest.get("a"), guest.get("large")
    kept = backend_of(guest)._owner.copies
    assert sum(len(copy.record) for copy in (kept._recent | kept._older).values()) < 64_000
    with without_the_owner():
        assert guest.get("a").value == [1]


@pytest.mark.parametrize("is_awaited", [True, False])
async def test_a_task_that_only_reads_copies_lets_others_run(
    guest, tmp_path, is_awaited, monkeypatch
):
    """The thread of the store may answer before the caller begins to wait."""

    def submit_and_wait(*arguments, submit=LoopThread.submit):
        futures.wait([future := submit(*arguments)], DEADLINE_SECONDS)
        return future

    kv = kvorum.open(tmp_path / "data")
    await (kv if is_awaited else kv.put("b", 1))
    async with kv:
        await kv.get("a"), await kv.get("a")
        other = asyncio.create_task(asyncio.sleep(0))
        monkeypatch.setattr(LoopThread, "submit", submit_and_wait)
        for _ in range(1000):
            await kv.get("a")
        assert other.done()


@pytest.mark.slow
def test_a_guest_that_has_not_noticed_a_new_owner_uses_no_copy(tmp_path):
    """Its event loop is held up, as after SIGSTOP. The exclusive owner has no table."""
    program = """
import concurrent.futures, subprocess, kvorum

def process(code):
    command = [sys.executable, "-c", "import kvorum, sys;" + code, target]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

with process("kv = kvorum.open_sync(sys.argv[1]); print(flush=True); input()") as owner:
    owner.stdout.readline()
    kv = kvorum.open_sync(target, timeout=60)
    kv.put("a", 1), kv.get("a")
    held, released = threading.Event(), threading.Event()

    async def hold(_):
        held.set(), released.wait()

    kv.submit(hold), held.wait()
    owner.kill()
with process("kvorum.open_sync(sys.argv[1], exclusive=True).put('a', 2)"):
    pass
threading.Timer(1, released.set).start()
reads = lambda: kv.get("a"), lambda: kv.atomic().get("a").commit().results[0]
with concurrent.futures.ThreadPoolExecutor(2) as threads:
    print(*threads.map(lambda read: read().value, reads))
kv.close()
"""
    assert run_program(program, tmp_path) == ["2 2"]


CLIENT = """
import json, random, kvorum
kv = kvorum.open_sync(target, timeout=60)
print(flush=True)
chance, history = random.Random(sys.argv[2]), []
while steps := sys.stdin.readline():
    for step in range(int(steps)):
        began = time.monotonic_ns()
        if chance.random() < 0.1:
            kv.put("a", written := chance.getrandbits(40))
            history.append((written, None, began, time.monotonic_ns()))
        else:
            entry = kv.get("a") if step % 2 else kv.atomic().get("a").commit().results[0]
            history.append((None, entry and entry.value, began, time.monotonic_ns()))
        if step == 50:
            print(flush=True)
    print(json.dumps(history), flush=True)
    history.clear()
"""


@pytest.mark.slow
def test_histories_are_linearizable_while_owners_are_killed(tmp_path):
    """The killed process makes no calls in that round, so all operations have known results."""
    with ExitStack() as stack:
        processes = {}
        for seed in range(5):
            command = [sys.executable, "-c", BEGINNING + CLIENT, tmp_path, str(seed)]
            process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            process.stdout.readline()
            processes[process.pid] = process
        history = []
        for _ in range(3):
            del processes[victim := int(last_pid(tmp_path))]
            for process in processes.values():
                process.stdin.write("400\n")
            for process in processes.values():
                process.stdout.readline()
            os.kill(victim, signal.SIGKILL)
            for process in processes.values():
                process.stdin.write("60\n")  # at least these calls need a new owner
            for pid, process in processes.items():
                first, _, second = (process.stdout.readline() for _ in range(3))
                history += [
                    Operation(str(pid), Read() if written is None else Write(written), *rest)
                    for written, *rest in json.loads(first) + json.loads(second)
                ]
    verdict = check(history, Register())
    assert verdict.outcome is Outcome.LINEARIZABLE, verdict
