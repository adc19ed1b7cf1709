"""Makes requests at a steady rate, in the ways in which web servers run them."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from enum import StrEnum
from importlib import import_module
from itertools import cycle

from tools.bench.features.cases import THREADS


class Callers(StrEnum):
    ONE_THREAD = "one-thread"
    THREADS = "threads"
    """Threads that take turns."""
    NEW_THREADS = "new-threads"
    """A new thread for each request."""
    GEVENT = "gevent"
    """A new greenlet for each request."""


def serve(
    call: Callable[[int], object], numbers: Iterable[int], callers: Callers, pause_seconds: float
) -> list[float]:
    """Make a request for each number, after a pause. Return the seconds that each has taken."""

    def request(number: int) -> float:
        began = time.perf_counter()
        call(number)
        return time.perf_counter() - began

    took = []
    with ExitStack() as stack:
        threads = cycle(stack.enter_context(ThreadPoolExecutor(1)) for _ in range(THREADS))
        for number in numbers:
            time.sleep(pause_seconds)
            match callers:
                case Callers.ONE_THREAD:
                    took.append(request(number))
                case Callers.THREADS:
                    took.append(next(threads).submit(request, number).result())
                case Callers.NEW_THREADS:
                    with ThreadPoolExecutor(1) as thread:
                        took.append(thread.submit(request, number).result())
                case Callers.GEVENT:
                    took.append(import_module("gevent").spawn(request, number).get())
    return took


async def serve_in_loop(
    call: Callable[[int], Awaitable[object]], numbers: Iterable[int], pause_seconds: float
) -> list[float]:
    """Like `serve`, for asyncio."""
    took = []
    for number in numbers:
        await asyncio.sleep(pause_seconds)
        began = time.perf_counter()
        await call(number)
        took.append(time.perf_counter() - began)
    return took
