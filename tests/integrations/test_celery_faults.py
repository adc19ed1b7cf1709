"""Real workers of Celery under faults, and with beat and Flower. These tests take minutes."""

import asyncio
from itertools import count
from pathlib import Path

import httpx
import pytest
from celery import chord
from kombu.exceptions import OperationalError

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.patterns.sync import Queue
from tests.support.celery_workers import Site, kill, stop
from tests.support.polling import WAIT_SECONDS, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

TASKS = 1000


def test_no_task_is_lost_when_the_leader_and_workers_end(
    three_nodes: LocalCluster, tmp_path: Path
) -> None:
    settings = {"task_acks_late": True, "broker_transport_options": {"lease": 15}}
    with Site(tmp_path, three_nodes.target, **settings) as site:
        stopped, killed, _ = (site.worker(name) for name in ("stopped", "killed", "lasting"))
        results = []
        for number in range(TASKS):
            results.append(site.add.delay(number, 1, 0.02))
            if number == TASKS // 3:
                three_nodes.kill(asyncio.run(three_nodes.leader()))
        stopped.terminate()
        gate = tmp_path / "end"
        # The killed worker is certain to have a task, because these occupy its children.
        wait_for(lambda: stopped.poll() is not None)
        waiting = [site.wait.apply_async([str(gate)], queue="killed") for _ in range(2)]
        total = chord([site.add.s(n, 0, 0.02) for n in range(TASKS)], site.total.s()).delay()
        site.app.control.add_consumer("killed", destination=["killed@test"])
        wait_for(lambda: all(one.id in site.runs() for one in waiting))
        kill(killed)
        gate.touch()
        site.app.control.add_consumer("killed")
        assert total.get(300) == sum(range(TASKS))
        assert site.app.ResultSet(results).get(WAIT_SECONDS) == list(range(1, TASKS + 1))
        assert [one.get(WAIT_SECONDS) for one in waiting] == ["lasting@test"] * 2
        assert stopped.returncode == 0
        with kvorum.open_sync(three_nodes.target) as kv:
            wait_for(lambda: not kv.list("queue:celery.celery:job:"))
        runs = site.runs()
    assert len(runs) == 2 * TASKS + 3
    repeated = {task: workers for task, workers in runs.items() if len(workers) > 1}
    assert repeated == {one.id: ["killed", "lasting"] for one in waiting}


def test_a_task_that_kills_each_worker_dies_alone(
    three_nodes: LocalCluster, tmp_path: Path
) -> None:
    options = {"lease": 3, "max_attempts": 4}
    with (
        Site(tmp_path, three_nodes.target, broker_transport_options=options) as site,
        kvorum.open_sync(three_nodes.target) as kv,
    ):
        jobs = Queue(kv, "celery.celery")
        poison = site.crash.delay(whole_worker=True)
        others = [site.add.delay(number, 0) for number in range(3)]
        for number in count():
            worker = site.start(f"w{number}", "worker", "-c1")
            wait_for(lambda: jobs.statistics().dead or worker.poll() is not None)  # noqa: B023 - called at once
            if worker.poll() is None:
                break
            wait_for(lambda: not jobs.statistics().running)
        assert [result.get(WAIT_SECONDS) for result in others] == [0, 1, 2]
        assert [job.value["headers"]["id"] for job in jobs.dead()] == [poison.id]


def test_a_worker_waits_through_an_outage(three_nodes: LocalCluster, tmp_path: Path) -> None:
    options = {"timeout": 3}
    settings = {"broker_transport_options": options, "result_backend_transport_options": options}
    with Site(tmp_path, three_nodes.target, task_acks_late=True, **settings) as site:
        worker = site.worker()
        result = (site.wait.s(str(tmp_path / "end")) | site.add.s("!")).delay()
        wait_for(site.runs)
        for node in three_nodes.nodes:
            three_nodes.kill(node.name)
        (tmp_path / "end").touch()
        for _ in range(3):
            with pytest.raises(OperationalError):
                site.divide.delay(1, 1)
        asyncio.run(three_nodes.up())
        assert result.parent.get(WAIT_SECONDS) == "w@test"
        assert site.app.AsyncResult(result.id).get(WAIT_SECONDS) == "w@test!"
        stop(worker)
        assert list(site.runs().values()) == [["w"], ["w"]]


def test_flower_sees_the_tasks_of_beat(three_nodes: LocalCluster, tmp_path: Path) -> None:
    schedule = {"often": {"task": "add", "schedule": 1, "args": [20, 22]}}
    [port] = free_ports(1)
    with Site(tmp_path, three_nodes.target, beat_schedule=schedule) as site:
        site.worker()
        site.start("beat", "beat", "--schedule", str(tmp_path / "schedule"))
        site.start("flower", "flower", "--address=127.0.0.1", f"--port={port}", "--basic-auth=a:b")
        transport = httpx.HTTPTransport(retries=10)
        with httpx.Client(transport=transport, auth=("a", "b"), timeout=WAIT_SECONDS) as client:

            def get(path: str) -> dict:
                return client.get(f"http://127.0.0.1:{port}/api/{path}").raise_for_status().json()

            wait_for(lambda: any(task["result"] == "42" for task in get("tasks").values()))
            wait_for(lambda: "conf" in get("workers?refresh=1").get("w@test", ()))
