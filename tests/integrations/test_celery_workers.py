"""Real workers of Celery with each pool. test_celery_faults.py has the long tests."""

import subprocess
import sys
from pathlib import Path

import pytest
from celery import chord, group
from celery.exceptions import TaskRevokedError

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns.sync import Queue
from tests.support.celery_workers import Site, kill, stop
from tests.support.polling import WAIT_SECONDS, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "solo"])
def test_each_pool_runs_workflows(pool: str, three_nodes: LocalCluster, tmp_path: Path) -> None:
    with Site(tmp_path, three_nodes.target, worker_max_tasks_per_child=4) as site:
        revoked = site.add.delay(0, 0)
        revoked.revoke()  # No worker hears this.
        worker = site.worker("w", "--pool", pool)
        adds = group(site.add.s(n, n) for n in range(5))
        assert chord(adds, site.total.s() | site.add.s(1)).delay().get(WAIT_SECONDS) == 21
        assert site.retried.delay().get(WAIT_SECONDS) == 2
        failing = chord([site.divide.s(1, 0), site.add.s(1, 1)], site.total.s()).delay()
        with pytest.raises(ZeroDivisionError):
            failing.get(WAIT_SECONDS)
        wait_for(failing.ready)  # `get` has not waited for the other task of the header.
        with pytest.raises(TaskRevokedError):
            revoked.get(WAIT_SECONDS)
        inspect = site.app.control.inspect(["w@test"], timeout=WAIT_SECONDS)
        assert inspect.conf()["w@test"]["broker_url"] == three_nodes.target
        site.app.control.add_consumer("mails:eu", reply=True, limit=1, timeout=WAIT_SECONDS)
        assert site.add.apply_async((1, 1), queue="mails:eu").get(WAIT_SECONDS) == 2
        stop(worker)
        assert {len(workers) for workers in site.runs().values()} == {1}
    with kvorum.open_sync(three_nodes.target) as kv:
        assert not kv.list("queue:celery.celery:job:")


def test_under_gevent_then_calls_back_without_a_read(three_nodes: LocalCluster) -> None:
    program = """
from gevent import event, monkey; monkey.patch_all()
import celery, sys

app = celery.Celery(backend=sys.argv[1])
waits, wait = [], app.backend.wait_for_pending
app.backend.wait_for_pending = lambda one, **options: waits.append(one.id) or wait(one, **options)
group, got = app.GroupResult("group", [app.AsyncResult("member")]), event.AsyncResult()
app.AsyncResult("called").then(lambda result: got.set(result.result))
app.backend.mark_as_done("called", 4)
print(got.get(timeout=60), waits)
"""
    command = [sys.executable, "-c", program, three_nodes.target]
    assert subprocess.check_output(command, text=True, timeout=120) == "4 ['called']\n"


def test_a_long_task_runs_once_and_returns_when_its_worker_dies(tmp_path: Path) -> None:
    store = {"target": str(tmp_path / "data")}
    settings = {
        "broker_transport_options": {**store, "lease": 2},
        "result_backend_transport_options": store,
        "task_acks_late": True,
    }
    with Site(tmp_path, "kvorum://", **settings) as site:
        result = site.wait.delay(str(tmp_path / "end"))
        first = site.worker("first")
        wait_for(site.runs)
        site.worker("second")
        assert site.add.apply_async((1, 1), countdown=5).get(WAIT_SECONDS) == 2
        assert site.runs()[result.id] == ["first"]
        kill(first)
        (tmp_path / "end").touch()
        assert result.get(WAIT_SECONDS) == "second@test"


def test_a_task_that_kills_its_child_becomes_dead(
    three_nodes: LocalCluster, tmp_path: Path
) -> None:
    with (
        Site(tmp_path, three_nodes.target, broker_transport_options={"max_attempts": 2}) as site,
        kvorum.open_sync(three_nodes.target) as kv,
    ):
        site.worker()
        result = site.crash.delay()
        wait_for(lambda: Queue(kv, "celery.celery").statistics().dead)
        assert site.runs() == {result.id: ["w", "w"]}
        assert site.add.delay(1, 1).get(WAIT_SECONDS) == 2
