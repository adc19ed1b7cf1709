"""What idle workers of Celery cost three nodes, and the calls for a task without a result.

The workers use the pool solo, to save memory. The tasks arrive at five in a second.
"""

import asyncio
import re
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Annotated

import typer

from kvorum._programs.local_cluster.cluster import LocalCluster
from tools.bench import celery_sites, options, stores
from tools.bench.figures import Row
from tools.support.plain_http import ask

Workers = Annotated[int, typer.Option(min=2, help="The highest number of workers.")]


async def calls_of(cluster: LocalCluster) -> Counter[str]:
    calls = Counter[str]()
    for node in cluster.nodes:
        page = (await ask(node.admin, "/metrics")).body
        for kind, value in re.findall(
            r'^kvorum_server_calls_total\{.*?kind="(\w+)".*\} (\S+)$', page, re.MULTILINE
        ):
            calls[kind] += round(float(value))
    return calls


async def scenario(workers: Workers = 32, seconds: options.Seconds = 10.0) -> AsyncIterator[Row]:
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(stores.local_cluster())
        settings, nodes = celery_sites.kvorum_settings(cluster.target), stores.processes_of(cluster)
        app = stack.enter_context(celery_sites.application(settings))
        (path := stores.new_directory(stack) / "count").touch()

        def run_tasks(count: int) -> None:
            goal = path.stat().st_size + count
            for _ in range(count):
                app.tasks["count"].delay(str(path), "")
                time.sleep(0.2)
            celery_sites.wait_until(lambda: path.stat().st_size >= goal)

        running = 0
        for count in (0, 1, workers):
            start = (stack, settings, count - running, "--pool=solo")
            await asyncio.to_thread(celery_sites.start_workers, *start)
            running = count
            await asyncio.sleep(seconds / 4)
            before = stores.cpu_seconds_of(nodes)
            await asyncio.sleep(seconds)
            row = {
                "workers": count,
                "idle_cores": (stores.cpu_seconds_of(nodes) - before) / seconds,
            }
            if count:
                await asyncio.to_thread(run_tasks, 1)
                calls, tasks = await calls_of(cluster), 1 + int(seconds * 3)
                await asyncio.to_thread(run_tasks, tasks)
                calls = await calls_of(cluster) - calls
                row |= {f"{kind}s_per_task": calls[kind] / tasks for kind in ("write", "read")}
            yield row
