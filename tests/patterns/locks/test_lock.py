"""Locks and semaphores: order, loss, and cleanup when a caller gives up."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from functools import partial
from time import monotonic

import pytest

import kvorum
from kvorum import KV, Conflict, DeadlineExceeded, InvalidArgument, LimitExceeded, LockLost, SyncKV
from kvorum._calls import renewed_lease
from kvorum.patterns import Held, Lock, Semaphore, sync
from kvorum.patterns.shared import wait_queue
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.client.caches import eventually_true
from tests.support.client.outages import connect
from tests.support.client.round_trips import RoundTrips
from tests.support.eventually import cancel, eventually


@pytest.fixture(autouse=True)
def frequent_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Renew every 50 ms with the default ttl, so that a holder soon notices that it has lost the
    lock."""
    monkeypatch.setattr(renewed_lease, "_RENEWALS", 600)


async def waiting(lock: Semaphore, count: int) -> None:
    """Return when this number of callers waits."""

    async def do_wait() -> bool:
        return len((await lock.line()).waiting) == count

    await eventually_true(do_wait)


async def lose(kv: KV) -> None:
    """Delete all holders, as if their records had expired."""
    await kv.delete_range("lock:")


# Acquiring and releasing.


async def test_a_free_lock_takes_one_round_trip(kv: KV, round_trips: RoundTrips) -> None:
    lock = Lock(kv, "a", ttl=1000)
    held = await lock.acquire()
    assert held is not None
    assert round_trips.count == 1
    assert await lock.release(held)
    assert round_trips.count == 2


async def test_a_caller_that_gives_up_does_not_hold_up_others(kv: KV) -> None:
    lock = Lock(kv, "a")
    first = await lock.acquire()
    assert first is not None
    second = asyncio.create_task(lock.acquire())
    await waiting(lock, 1)
    third = asyncio.create_task(lock.acquire())
    await waiting(lock, 2)
    await cancel(second)
    await waiting(lock, 1)
    assert await lock.release(first)
    assert await third is not None


async def test_too_many_callers_are_refused(kv: KV, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wait_queue, "MAX_CALLERS", 2)
    lock = Lock(kv, "a")
    async with lock:
        second = asyncio.create_task(lock.acquire())
        await waiting(lock, 1)
        with pytest.raises(LimitExceeded, match="more than 2 callers"):
            await lock.acquire()
        await waiting(lock, 1)
        await cancel(second)


async def test_callers_that_are_refused_do_not_disturb_the_others(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wait_queue, "MAX_CALLERS", 3)
    lock = Lock(memory, "a")
    held = await lock.acquire()
    assert held is not None
    waits = [asyncio.create_task(lock.acquire()) for _ in range(2)]
    await waiting(lock, 2)
    for number in range(3):  # the records of callers that are refused, and have not left yet
        await memory.put(f"lock:a:{number}", {"owner": "late", "token": ""})
    await lock.release(held)
    second = await waits[0]
    assert second is not None
    await lock.release(second)
    assert await waits[1] is not None


@pytest.mark.parametrize(
    "build",
    [
        lambda kv: Lock(kv, ""),
        lambda kv: Lock(kv, "a", ttl=0),
        lambda kv: Lock(kv, "a", wait=-1),
        lambda kv: Semaphore(kv, "a", permits=-1),
    ],
)
async def test_wrong_arguments_are_refused(memory: KV, build: Callable[[KV], object]) -> None:
    with pytest.raises(InvalidArgument):
        build(memory)


# Losing it.


async def sleep() -> None:
    await asyncio.sleep(60)


async def go_on() -> None:
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(60)


async def fail() -> None:
    try:
        await asyncio.sleep(60)
    finally:
        raise ValueError("its own error")


async def sleep_with_a_timeout() -> None:
    async with asyncio.timeout(60):
        await asyncio.sleep(60)


async def run_tasks(task: Callable[[], Awaitable[None]]) -> None:
    async def run() -> None:
        await task()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(run())
        tasks.create_task(run())


async def end() -> None:
    """Return before the next renewal."""


@pytest.mark.parametrize(
    "body",
    [
        sleep,
        go_on,
        fail,
        sleep_with_a_timeout,
        partial(run_tasks, sleep),
        partial(run_tasks, fail),
        end,
    ],
)
async def test_a_lost_lock_ends_its_block(kv: KV, body: Callable[[], Awaitable[None]]) -> None:
    held: Held | None = None

    async def work() -> None:
        nonlocal held
        async with Lock(kv, "a") as held:
            await lose(kv)
            await body()

    async with asyncio.timeout(50):
        with pytest.raises(LockLost):
            await work()
        await asyncio.sleep(0)  # The task is not cancelled any more.
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0
    assert held is not None
    assert not held.is_held
    with pytest.raises(Conflict):
        await held.check(kv.atomic()).put("result", 1).commit()


async def test_an_error_is_passed_on_while_the_lock_is_held(kv: KV) -> None:
    with pytest.raises(LookupError):
        async with Lock(kv, "a"):
            raise LookupError
    with pytest.raises(TimeoutError):  # noqa: PT012 - the time must end inside of the block
        async with asyncio.timeout(None) as timeout, Lock(kv, "a"):
            timeout.reschedule(0)
            await asyncio.sleep(60)
    assert (await Lock(kv, "a").line()).holders == ()


async def work_without_the_lock(kv: KV, begun: asyncio.Event) -> None:
    async with Lock(kv, "a"):
        await lose(kv)
        begun.set()
        await asyncio.sleep(60)


async def test_a_cancellation_by_others_is_not_replaced(kv: KV) -> None:
    begun = asyncio.Event()
    task = asyncio.create_task(work_without_the_lock(kv, begun))
    await begun.wait()
    await cancel(task)


async def test_a_group_of_tasks_ends_with_the_lock_of_one(kv: KV) -> None:
    async def work() -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(work_without_the_lock(kv, asyncio.Event()))
            tasks.create_task(asyncio.sleep(60))

    with pytest.raises(ExceptionGroup) as caught:
        await work()
    assert isinstance(caught.value.exceptions[0], LockLost)


async def test_a_block_can_go_on_without_its_lock(kv: KV) -> None:
    async with Lock(kv, "a", cancel=False) as held:
        await lose(kv)
        await eventually(lambda: not held.is_held)
    held_again = await Lock(kv, "a").acquire()
    assert held_again is not None
    await lose(kv)
    assert not await Lock(kv, "a").release(held_again)


async def test_a_lock_is_kept_while_renewals_fail(memory: KV) -> None:
    program, connection = connect(memory)
    async with Lock(program, "a", ttl=30) as held:
        connection.is_down = True
        await eventually(lambda: connection.refused >= 3)
        assert held.is_held
        [before] = (await Lock(memory, "a").line()).holders
        connection.is_down = False

        async def is_renewed() -> bool:
            [holder] = (await Lock(memory, "a").line()).holders
            assert holder.expires_at is not None
            assert before.expires_at is not None
            return holder.expires_at > before.expires_at

        await eventually_true(is_renewed)
    assert (await Lock(memory, "a").line()).holders == ()


async def test_a_lock_is_lost_when_it_expires_and_not_before(memory: KV) -> None:
    program, connection = connect(memory)

    async def work() -> None:
        async with Lock(program, "a", ttl=0.5):
            connection.is_down = True
            await asyncio.sleep(60)

    began = monotonic()
    with pytest.raises(LockLost):
        await work()
    assert monotonic() - began > 0.45
    async with Lock(memory, "a"):
        pass


async def test_a_store_that_is_away_at_the_end_of_a_block_is_no_loss(memory: KV) -> None:
    program, connection = connect(memory)
    async with Lock(program, "a") as held:
        connection.is_down = True
    assert not held.is_held
    assert len((await Lock(memory, "a").line()).holders) == 1  # until it expires


async def test_a_caller_whose_record_expires_waits_again(kv: KV) -> None:
    lock = Lock(kv, "a")
    async with lock:
        task = asyncio.create_task(lock.acquire())
        await waiting(lock, 1)
        [_, record] = sorted(await keys(kv), key=lambda entry: entry[0])
        await kv.delete(record[1])
        await waiting(lock, 1)
        assert not task.done()
    assert await task is not None


async def keys(kv: KV) -> list[tuple[int, str]]:
    """The keys of all callers, and when they were created."""
    return [(one.created_revision, one.key) async for one in kv.scan("lock:", keys_only=True)]


async def test_an_answer_that_was_lost_does_not_keep_the_lock(memory: KV) -> None:
    program, connection = connect(memory)
    connection.lost_answers = 2
    async with Lock(program, "a", wait=0) as held:
        await held.check(memory.atomic()).put("result", 1).commit()


# Giving up.


async def test_cancelling_an_acquisition_leaves_nothing(memory: KV) -> None:
    """In every phase of the acquisition."""
    lock = Lock(memory, "a")
    for is_free in (True, False):
        holder = None if is_free else await lock.acquire()
        steps, is_done = 0, False
        while not is_done and steps < 50:
            task = asyncio.create_task(lock.acquire())
            for _ in range(steps):
                await asyncio.sleep(0)
            is_done = task.done()
            task.cancel()
            await asyncio.wait([task])
            if is_done:
                held = task.result()
                assert held is not None
                await lock.release(held)
            await eventually_true(partial(has_callers, lock, 0 if is_free else 1))
            steps += 1
        assert steps > 1
        assert is_done == is_free
        if holder is not None:
            assert await lock.release(holder)


async def test_cancelling_a_release_releases_it(memory: KV) -> None:
    program, connection = connect(memory)
    lock = Lock(program, "a")
    held = await lock.acquire()
    assert held is not None
    connection.delay_seconds = 0.01
    task: asyncio.Task[object] = asyncio.create_task(lock.release(held))
    await asyncio.sleep(0)
    await cancel(task)
    await eventually_true(partial(has_callers, lock, 0))


async def has_callers(lock: Lock, count: int) -> bool:
    line = await lock.line()
    return len(line.holders) + len(line.waiting) == count


async def test_an_unreachable_store_raises_and_leaves_nothing(memory: KV) -> None:
    program, connection = connect(memory)
    connection.is_down = True
    with pytest.raises(kvorum.Unavailable):
        await Lock(program, "a").acquire()
    async with Lock(memory, "a", wait=0):
        pass


# One object for several blocks.


async def test_a_block_may_end_in_another_task(memory: KV) -> None:
    """The fixtures of some test frameworks do this."""
    lock = Lock(memory, "a")
    await asyncio.create_task(lock.__aenter__())
    await asyncio.create_task(lock.__aexit__(None, None, None))
    assert (await lock.line()).holders == ()


# Threads.


@pytest.mark.parametrize(
    ("raised", "expected"),
    [(None, LockLost), (LookupError, LockLost), (KeyboardInterrupt, KeyboardInterrupt)],
)
def test_a_thread_learns_of_a_loss_at_the_end_of_its_block(
    sync_kv: SyncKV, raised: type[BaseException] | None, expected: type[BaseException]
) -> None:
    def work(*, cancel: bool) -> None:
        with sync.Lock(sync_kv, "a", cancel=cancel):
            sync_kv.delete_range("lock:")
            if raised is not None:
                raise raised

    with pytest.raises(expected):
        work(cancel=True)
    with nullcontext() if raised is None else pytest.raises(raised):
        work(cancel=False)


def test_a_block_may_end_in_another_thread(sync_kv: SyncKV) -> None:
    """FastAPI does this with dependencies."""
    lock = sync.Lock(sync_kv, "a")
    thread = threading.Thread(target=lock.__enter__)
    thread.start()
    thread.join(30)
    lock.__exit__(None, None, None)
    assert lock.line().holders == ()


def test_a_store_can_be_closed_while_a_lock_is_held() -> None:
    began, held = monotonic(), list[Held | None]()
    with kvorum.open_sync("memory:") as kv:
        held.append(sync.Lock(kv, "a", ttl=600).acquire())
    assert held != [None]
    assert monotonic() - began < 60


async def test_a_ttl_below_the_time_for_an_answer_is_an_error(memory: KV) -> None:
    program, connection = connect(memory)
    connection.delay_seconds = 0.05
    with pytest.raises(DeadlineExceeded, match="more time for an answer than the ttl"):
        await Lock(program, "a", ttl=0.02).acquire()


async def test_each_caller_applies_its_own_number_of_permits(memory: KV) -> None:
    def api(permits: int, wait: float | None = 0) -> Semaphore:
        return Semaphore(memory, "api", permits=permits, wait=wait, owner=str(permits))

    # 0fcd557 does not store the number.
    await memory.put("semaphore:api:0123456789abcdef", {"owner": "old", "token": "0"}, ttl=1000)
    async with api(2):
        assert [await api(permits).acquire() for permits in (0, 1, 2)] == [None] * 3
        waiter = asyncio.create_task(api(1, None).acquire())
        await waiting(api(1), 1)
        assert await api(3).acquire() is None, "a waiting caller keeps its place"
        async with api(10):
            line = await api(1).line()
            assert [one.owner for one in line.holders + line.waiting] == ["old", "2", "10", "1"]
    await memory.delete("semaphore:api:0123456789abcdef")
    assert await waiter is not None
    with pytest.raises(kvorum.LockTimeout, match="has no permits"):
        async with api(0, None):
            pass


@pytest.mark.parametrize("permits", [1, 3])
async def test_a_refusal_writes_nothing(kv: KV, round_trips: RoundTrips, permits: int) -> None:
    semaphore = Semaphore(kv, "a", permits=permits, ttl=1000, wait=0)
    before = await kv.put("warm", 1)
    round_trips.reset()
    results = await asyncio.gather(*(semaphore.acquire() for _ in range(10)))
    assert round_trips.count == 10
    assert sum(held is not None for held in results) == permits
    assert await kv.revision() == before + permits
    for held in filter(None, results):
        assert await semaphore.release(held)


@pytest.mark.parametrize("permits", [1, 2])
async def test_the_store_decides_when_the_time_of_a_waiter_is_over(
    memory: KV, monkeypatch: pytest.MonkeyPatch, permits: int
) -> None:
    """Under overload, each waiter reaches the front only at the end of its time."""
    semaphore = Semaphore(memory, "a", permits=permits, wait=0.02)
    holders = [await semaphore.acquire() for _ in range(permits)]
    assert await semaphore.acquire() is None
    assert not (await semaphore.line()).waiting

    async def miss_the_turn(*_: object) -> None:
        await asyncio.shield(semaphore.release(holders[0]))  # type: ignore[arg-type]  # it was free
        await memory.put("semaphore:a:later", {"owner": "behind", "token": ""})
        await asyncio.Event().wait()

    monkeypatch.setattr(wait_queue.Ticket, "_wait_for_turn", miss_the_turn)
    held = await Semaphore(memory, "a", permits=permits, wait=0.2).acquire()
    assert held is not None
    await held.check(memory.atomic()).put("a", 1).commit()


async def test_a_slow_store_has_time_for_its_decision(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wait_queue, "_LAST_TRY_SECONDS", 0.01)
    program, connection = connect(memory)
    connection.delay_seconds = 0.05
    holder = Lock(memory, "a")
    held = await holder.acquire()
    assert held is not None

    async def call(call: Call, *, timeout_seconds: float) -> Reply:
        if timeout_seconds < connection.delay_seconds:
            raise DeadlineExceeded("the store is slower")
        reply = await connection.call(call, timeout_seconds=60)
        if len((await holder.line()).waiting) == 1:
            await holder.release(held)
        return reply

    monkeypatch.setattr(program._backend, "call", call)
    assert await Lock(program, "a", wait=0.01).acquire() is not None
