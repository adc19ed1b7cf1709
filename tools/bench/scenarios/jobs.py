"""Empty jobs per second, and the time from `put` to the start of a job, in kvorum and in RQ.

Each system has one worker with default options, started by its usual command. The jobs per second
are those of a worker that finds a full queue. The time to the start is that of an idle worker, and
includes the blocking `put`.

    RQ Worker         the default of RQ, which forks a process for each job
    RQ SimpleWorker   runs the jobs in the process of the worker
    cluster           three nodes; the worker runs the jobs in a thread
    cluster, 16       the worker runs up to 16 jobs at a time, in threads (`--concurrency 16`)
    directory         the process that puts the jobs has opened it first, and serves the worker

RQ uses one Redis server without replicas.
"""

import random
import select
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Final

import kvorum
from kvorum.patterns.sync import Queue
from tools.bench import options, stores
from tools.bench.figures import Results, Row, compare, percentile
from tools.bench.load import apart
from tools.bench.stores import PATIENCE_SECONDS
from tools.support import empty_job

ROOT: Final = Path(__file__).parents[3]
WARM_UP_JOBS: Final = 20
IDLE_SECONDS: Final = 0.05
"""The pause in which a worker finishes a job and begins to wait."""
QUEUES: Final = {
    "directory": ("directory", 1),
    "cluster": ("cluster", 1),
    "cluster, 16": ("cluster", 16),
    "RQ Worker": ("Redis", 1),
    "RQ SimpleWorker": ("Redis", 1),
}
"""The store, and how many jobs the worker runs at a time."""
PEERS: Final = dict.fromkeys(("RQ Worker", "RQ SimpleWorker"), ("rq", "redis-server"))

type Put = Callable[[int | None], object]


def connect(stack: ExitStack, name: str, address: str, slots: int) -> tuple[Put, list[str]]:
    """Return the call that adds a job, and the command of a worker."""
    if name in PEERS:
        redis = stack.enter_context(import_module("redis").from_url(address))
        put = partial(import_module("rq").Queue(connection=redis).enqueue, empty_job.run)
        return put, ["rq.cli", "worker", "--url", address, "-w", name.replace("RQ ", "rq.")]
    queue = Queue(stack.enter_context(kvorum.open_sync(address)), "bench")
    flags = (f"--target={address}", f"--concurrency={slots}")
    return queue.put, ["kvorum", "queue", "work", "bench", f"{empty_job.__name__}:handle", *flags]


class Probe:
    """Adds jobs, and learns from some of them when they start."""

    def __init__(self, put: Put, listener: socket.socket, worker: subprocess.Popen[bytes]) -> None:
        self._put = put
        self._worker = worker
        self._listener = listener
        self._port = listener.getsockname()[1]

    @contextmanager
    def _running_job(self) -> Iterator[float]:
        """Wait for a job that has the port, and yield its start. The job ends with the block."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not select.select([self._listener], [], [], 1)[0]:
            if self._worker.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"this worker takes no jobs: {self._worker.args!r}")
        with self._listener.accept()[0] as connection:
            yield float(connection.recv(100))

    def jobs_per_second(self, count: int, slots: int) -> float:
        with ExitStack() as blocking:  # All slots of the worker are busy until the queue is full.
            for _ in range(slots):
                self._put(self._port)
                blocking.enter_context(self._running_job())
            for _ in range(count):
                self._put(None)
            self._put(self._port)
            began = time.monotonic()
        with self._running_job() as started:
            return (count + 1) / (started - began)

    def seconds_to_start(self) -> float:
        # A fixed pause would stay in step with the heartbeats of the nodes.
        time.sleep(IDLE_SECONDS * random.uniform(0.5, 1.5))
        began = time.monotonic()
        self._put(self._port)
        with self._running_job() as started:
            return started - began


def measure(name: str, address: str, slots: int, seconds: float) -> dict[str, float]:
    """Filling the queue, emptying it, and the single jobs each take about a quarter of the time."""
    with ExitStack() as stack:
        put, command = connect(stack, name, address, slots)
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        worker = stores.launch(stack, [sys.executable, "-m", *command], cwd=ROOT, **quiet)
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        probe = Probe(put, listener, worker)
        estimate = probe.jobs_per_second(WARM_UP_JOBS * slots, slots)
        rate = probe.jobs_per_second(round(estimate * seconds / 4), slots)
        starts = [probe.seconds_to_start() for _ in range(1 + int(seconds / 4 / IDLE_SECONDS))]
    return {"per_second": rate, "start_p50_ms": percentile(starts, 50) * 1000}


def scenario(rounds: options.Rounds = 3, seconds: options.Seconds = 2.0) -> AsyncIterator[Row]:
    async def one_round(stack: AsyncExitStack, name: str) -> Results:
        store, slots = QUEUES[name]
        yield "jobs", await apart(measure, name, await stores.start(stack, store), slots, seconds)

    return compare(one_round, stores.available(QUEUES, PEERS), rounds, PEERS)
