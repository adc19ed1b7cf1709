"""An exception from a signal handler leaves no lock, job or term that is renewed without a holder.

Python runs signal handlers when a function begins and when a C function returns. The tests raise
the exception at each of these places in turn. They keep all tracebacks, as a notebook does.
"""

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count

import pytest

import kvorum
from kvorum import SyncKV
from kvorum.patterns.sync import Election, Lock, Queue
from tests.support.eventually import eventually

# An exception can arrive between the creation of a coroutine and its start.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")]


class TimeLimit(Exception):
    pass


@pytest.fixture
def store() -> Iterator[SyncKV]:
    with kvorum.open_sync("memory:") as kv:
        yield kv


@pytest.fixture
def errors() -> Iterator[list[TimeLimit]]:
    kept: list[TimeLimit] = []
    gc.disable()  # It calls functions at random places, and Python ignores their exceptions.
    yield kept
    gc.enable()
    kept.clear()
    gc.collect()  # while the warnings are ignored


def interruptions(work: Callable[[], object]) -> Iterator[TimeLimit]:
    """Interrupt the work at its first place, then at its second, and so on, until it completes."""
    for place in count():
        events = count()

        def interrupt(
            _: object, event: str, __: object, place: int = place, events: Iterator[int] = events
        ) -> None:
            if event in ("call", "c_return") and next(events) == place:
                raise TimeLimit

        try:
            sys.setprofile(interrupt)
            work()
        except TimeLimit as error:
            yield error
        else:
            return
        finally:
            sys.setprofile(None)


def test_an_interrupted_lock_is_released(store: SyncKV, errors: list[TimeLimit]) -> None:
    lock = Lock(store, "l", ttl=3600, wait=30)

    def work() -> None:
        with lock:
            pass

    for error in interruptions(work):
        errors.append(error)
        work()  # at once, in the same thread
    assert len(errors) > 20
    assert not lock.line().holders


def test_an_interrupted_acquire_holds_nothing(store: SyncKV, errors: list[TimeLimit]) -> None:
    lock = Lock(store, "l", ttl=3600, wait=30)
    for error in interruptions(lock.acquire):
        errors.append(error)
        with lock:
            pass
    assert len(errors) > 10
    assert len(lock.line().holders) == 1


async def test_an_interrupted_job_is_released(store: SyncKV, errors: list[TimeLimit]) -> None:
    queue = Queue(store, "q")
    jobs = queue.consume(lease=3600, backoff=0.001, max_attempts=1000)

    def work() -> None:
        with job:
            pass

    queue.put(0)
    job = next(jobs)
    for error in interruptions(work):
        errors.append(error)
        queue.statistics()  # The event loop has handled all earlier calls.
        if job._inner._attempt._taken.lease._pending is not None:  # otherwise it just expires
            await eventually(lambda: not queue.statistics().running)
            queue.put(0)
            job = next(jobs)
    assert len(errors) > 20


async def test_an_interrupted_candidate_resigns(store: SyncKV, errors: list[TimeLimit]) -> None:
    election = Election(store, "e", ttl=3600)

    def work() -> None:
        for term in election:
            with term:
                pass
            sys.setprofile(None)  # Python would ignore an exception while it closes the iterator.
            break

    for error in interruptions(work):
        errors.append(error)
        await eventually(lambda: not store.list("election:").entries)
    assert len(errors) > 20


def test_a_block_without_a_with_statement_lasts_until_its_exit(store: SyncKV) -> None:
    lock = Lock(store, "l")
    assert hasattr(lock, "__exit__")
    lock.__enter__()
    assert lock.line().holders
    lock.__exit__(None, None, None)
    with ExitStack() as stack:
        stack.enter_context(lock)
        assert lock.line().holders
    assert not lock.line().holders
