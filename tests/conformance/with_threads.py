"""The names of with_tasks.py for the blocking API."""

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from typing import Any

import kvorum

IS_BLOCKING = True
Barrier = threading.Barrier
Event = threading.Event
open_store = kvorum.open_sync
sleep = time.sleep


def concurrently[T](work: Callable[[Any], T], arguments: Iterable[Any]) -> list[T]:
    futures = [_start(partial(work, argument)) for argument in arguments]
    return [future.result() for future in futures]


@contextmanager
def meanwhile[T](work: Callable[[], T]) -> Iterator[Future[T]]:
    future = _start(work)
    yield future
    future.result()


def _start[T](work: Callable[[], T]) -> Future[T]:
    """Unlike the threads of an executor, a daemon that hangs does not keep pytest from ending."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # noqa: BLE001 - the future raises it
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future
