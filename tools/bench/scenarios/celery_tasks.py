"""Celery with kvorum, Redis and RabbitMQ: tasks per second, the time to a result, and CPU time.

Four threads send tasks without results, while one prefork worker with two children runs them. The
CPU times are for one such task. Then one thread calls `delay().get()`, again and again.

    cluster    three nodes
    Redis      one server without replicas, which syncs each write
    RabbitMQ   three nodes with a quorum queue and confirmed messages. Results use rpc://, which
               does not store them. `rabbitmq-server` and `epmd` must be in PATH
"""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Annotated, Any, Final

import psutil
import typer

from tools.bench import celery_sites, options, stores
from tools.bench.figures import Results, Row, compare, percentile
from tools.bench.load import apart

PEERS: Final = {"Redis": ("redis", "redis-server"), "RabbitMQ": ("rabbitmq-server", "epmd")}
ARGUMENT_BYTES: Final = {"small": 10, "large": 100_000}
THREADS: Final = 4

Only = Annotated[list[str] | None, typer.Option(help="Measure only this broker; repeatable.")]


def measure(
    settings: dict[str, Any], size: int, seconds: float, path: Path, others: dict[str, list[int]]
) -> dict[str, float]:
    groups = {name: list(map(psutil.Process, pids)) for name, pids in others.items()}
    groups["caller"] = [psutil.Process()]
    app, text = celery_sites.application(settings), "x" * size

    def send(end: float) -> int:
        sent = 0
        while not sent or time.monotonic() < end:
            app.tasks["count"].delay(str(path), text)
            sent += 1
        return sent

    def run(seconds: float) -> int:
        path.write_bytes(b"")
        sent = sum(threads.map(send, [time.monotonic() + seconds] * THREADS))
        celery_sites.wait_until(lambda: path.stat().st_size >= sent)
        return sent

    with app, ThreadPoolExecutor(THREADS) as threads:
        run(seconds / 5)
        before = {name: stores.cpu_seconds_of(group) for name, group in groups.items()}
        began = time.monotonic()
        count = run(seconds)
        figures = {"per_second": count / (time.monotonic() - began)}
        for name, group in groups.items():
            figures[f"{name}_cpu_ms"] = (stores.cpu_seconds_of(group) - before[name]) / count * 1000
        took: list[float] = []
        while sum(took) < seconds / 2:
            began = time.monotonic()
            app.tasks["length"].delay(text).get(stores.PATIENCE_SECONDS)
            took.append(time.monotonic() - began)
    return figures | {"result_p50_ms": percentile(took, 50) * 1000}


def scenario(
    rounds: options.Rounds = 3, seconds: options.Seconds = 2.0, only: Only = None
) -> AsyncIterator[Row]:
    async def one_round(stack: AsyncExitStack, name: str) -> Results:
        earlier = set(psutil.Process().children())
        if name == "RabbitMQ":
            settings = await asyncio.to_thread(celery_sites.start_rabbitmq, stack)
        elif name == "Redis":
            settings = dict.fromkeys(("broker_url", "result_backend"), stores.start_redis(stack))
        else:
            cluster = await stack.enter_async_context(stores.local_cluster())
            settings = celery_sites.kvorum_settings(cluster.target)
        servers: Sequence[psutil.Process] = (
            stores.processes_of(cluster)
            if name == "cluster"
            else celery_sites.with_children(list(set(psutil.Process().children()) - earlier))
        )
        workers = await asyncio.to_thread(celery_sites.start_workers, stack, settings, 1, "-c2")
        pids = {"worker": [one.pid for one in workers], "servers": [one.pid for one in servers]}
        path = stores.new_directory(stack) / "count"
        for case, size in ARGUMENT_BYTES.items():
            yield case, await apart(measure, settings, size, seconds, path, pids)

    return compare(one_round, stores.available(only or ("cluster", *PEERS), PEERS), rounds, PEERS)
