"""The process of the workers: `python -m tools.drill.application TARGET`.

The workers share a process, so that they can compare their results without the store. They do not
share it with the proxies, whose traffic they would delay. The process prints an empty line when it
begins. When its input ends, it checks the counts, and prints each call as a line of JSON.
"""

import asyncio
import gc
import itertools
import json
import logging
import random
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict
from typing import Final

import kvorum
from tools.drill.calls import Call, Caller, CallFailedError
from tools.drill.cluster import GROUPS
from tools.drill.worker import ROUND_SECONDS, Expected, Worker

NEW_WORKER_SECONDS: Final = 0.7
"""The mean time between the starts of two new workers."""
MAX_NEW_WORKERS: Final = 8
"""At a time, as in a server. Without a limit, the line for the lock could grow without end."""
LOG_FORMAT: Final = "%(asctime)s %(levelname)s %(name)s %(message)s"


class Application:
    def __init__(self, target: str) -> None:
        self.calls: list[Call] = []
        self._target = target
        self._expected = {group: Expected() for group in GROUPS}
        self._is_running = True

    async def run(self) -> None:
        kinds = list(itertools.product((True, False), GROUPS))
        threads = ThreadPoolExecutor(MAX_NEW_WORKERS + len(kinds) + 1)
        asyncio.get_running_loop().set_default_executor(threads)
        turns, places = itertools.cycle(kinds), asyncio.Semaphore(MAX_NEW_WORKERS)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._stop_at_end_of_input())
            for kind in kinds:
                tasks.create_task(self._run_worker("old", *kind, self._stay))
            while self._is_running:
                await places.acquire()
                new = tasks.create_task(self._run_worker("new", *next(turns), self._visit))
                new.add_done_callback(lambda _: places.release())
                await asyncio.sleep(random.uniform(0.5, 1.5) * NEW_WORKER_SECONDS)
        for group in GROUPS:
            await self._run_worker("last", False, group, Worker.check_counts)

    async def _stop_at_end_of_input(self) -> None:
        await asyncio.to_thread(sys.stdin.read)
        self._is_running = False

    async def _stay(self, worker: Worker) -> None:
        with suppress(CallFailedError):
            await worker.start()
        while self._is_running:
            await worker.run_round()

    async def _visit(self, worker: Worker) -> None:
        await worker.start()
        await worker.run_round(pause=ROUND_SECONDS)

    async def _run_worker(
        self, age: str, blocks: bool, group: str, work: Callable[[Worker], Awaitable[None]]
    ) -> None:
        api, open_store = ("blocking", kvorum.open_sync) if blocks else ("asyncio", kvorum.open)
        caller = Caller(f"{age} {api}, {group}", self.calls, blocks=blocks)

        async def with_store() -> None:
            kv = await caller.call(open_store, self._target, namespace=group)
            try:
                await work(Worker(kv, caller, self._expected[group]))
            finally:
                await caller.call(kv.close)

        await caller.run(with_store())


def main(target: str) -> None:
    logging.basicConfig(level=logging.INFO, format=LOG_FORMAT)
    gc.freeze()  # A collection that visits all modules would look like a slow call.
    application = Application(target)
    print(flush=True)
    asyncio.run(application.run())
    for call in application.calls:
        print(json.dumps(asdict(call)))


if __name__ == "__main__":
    main(sys.argv[1])
