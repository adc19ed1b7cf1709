"""A web application with `on_unavailable="compute"`, while its cluster loses the majority."""

import asyncio
import random
from pathlib import Path

import pytest

from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.cluster import clusters
from tests.support.eventually import eventually
from tests.support.web.web_servers import new_browser, running

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

three_nodes = clusters.restartable_nodes

WORKERS = 2
SERVER = (
    "gunicorn tests.e2e.web.computing_application:application --bind fd://{fd} --preload "
    f"--workers {WORKERS} --threads 2"
)


async def test_all_requests_are_answered_and_pages_are_cached_again(
    three_nodes: LocalCluster, tmp_path: Path
) -> None:
    answers: list[tuple[int, int]] = []
    phase, chance, log = "before", random.Random(1), tmp_path / "server.log"

    async def visit() -> None:
        async with new_browser() as browser:
            while phase:
                name = f"{phase}{chance.randrange(20)}"
                body = (await browser.get(f"{address}/{name}")).raise_for_status().json()
                assert body["title"] == name.title()
                assert body["computations"] <= 1
                if name.startswith(phase):
                    answers.append((body["worker"], body["computations"]))
                await asyncio.sleep(0.02)

    async def all_workers_answer(*, computations: int, times: int) -> None:
        def are_enough() -> bool:
            workers = {worker for worker, _ in answers}
            return sum(answers.count((one, computations)) >= times for one in workers) == WORKERS

        answers.clear()
        await eventually(are_enough, pause_seconds=0.05)

    with running(SERVER, three_nodes.target, log) as address:
        async with asyncio.TaskGroup() as visitors:
            for _ in range(6):
                visitors.create_task(visit())
            await all_workers_answer(computations=0, times=3)
            for node in three_nodes.nodes[:2]:
                await asyncio.to_thread(three_nodes.kill, node.name)
            phase = "during"
            await all_workers_answer(computations=1, times=30)
            await three_nodes.up()
            phase = "after"
            await all_workers_answer(computations=0, times=3)
            phase = ""
    for message in ("the store is unavailable", "the store is available again"):
        assert log.read_text().count(f"cache: {message}") >= WORKERS
