"""What the worker of `Queue.run` does for its handlers: their store, children, and output."""

import asyncio
import logging
import threading
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum import KV, InvalidArgument
from kvorum._calls import renewed_lease
from kvorum._programs.admin.access import AccessAdmin
from kvorum.patterns import Job, Outcome, Queue
from kvorum.patterns.queue.worker import reporter, worker
from tests.patterns.queue.child_handlers import fail_if, pack, pack_async, tell_process, write_both
from tests.support.client.outages import connect
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import secured_node

pytestmark = pytest.mark.slow


async def errors_of(queue: Queue[Any], handler: Any, **options: Any) -> list[str | None]:
    outcomes = list[Outcome[Any]]()
    await queue.run(handler, until_empty=True, on_outcome=outcomes.append, **options)
    return [outcome.error for outcome in outcomes]


@pytest.mark.slow
@pytest.mark.parametrize(("handler", "namespace"), [(pack, "shop"), (pack_async, "shop/1")])
async def test_a_child_gets_the_namespace_and_the_type_of_the_store(
    tmp_path: Path, handler: Any, namespace: str
) -> None:
    async with kvorum.open(tmp_path, type="text") as kv:
        await kv.namespaces.create("shop", partitions=2)
        shop = kv.namespace(namespace)
        shop = shop if "/" in namespace else shop.partition("any key")
        await Queue(shop, "orders").put("book")
        assert await errors_of(Queue(shop, "orders"), handler, processes=True) == [None]
        assert [entry.value for entry in await shop.list("a:")] == ["book", "book"]
        assert not await kv.list()


@pytest.mark.slow
async def test_a_child_gets_the_credentials_of_the_store(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node:
        async with AccessAdmin([node.address], security=node.security("administrator")) as admin:
            await admin.put_role("writer", write=["a:", "queue:"], read=["a:", "queue:"])
        async with node.store("writer") as kv:
            await Queue(kv, "orders").put("book")
            (error,) = await errors_of(Queue(kv, "orders"), write_both, processes=True)
            assert str(error).startswith("PermissionDenied")
            assert await kv.exists("a:allowed")


@pytest.mark.slow
async def test_a_child_says_that_it_cannot_use_a_store_in_memory(memory: KV) -> None:
    await Queue(memory, "orders").put("book")
    (error,) = await errors_of(Queue(memory, "orders"), pack, processes=True)
    assert "cannot use a store in memory" in str(error)


@pytest.mark.slow
async def test_children_are_replaced_after_their_jobs_even_if_a_start_fails(
    memory: KV, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "_RESTART_SECONDS", (0,))
    queue, marker = Queue(memory, "jobs"), tmp_path / "away"
    for value in ([], [str(marker), "once"], []):
        await queue.put(value)
    options = {"processes": True, "initializer": partial(fail_if, marker)}
    first, second, third = await errors_of(queue, tell_process, max_jobs_per_child=2, **options)
    assert first == second != third
    assert not marker.exists()

    await queue.put([str(marker), "for good"])
    with pytest.raises(kvorum.InvalidArgument, match="the database is starting"):
        await errors_of(queue, tell_process, max_jobs_per_child=1, **options)


async def test_a_limit_of_jobs_needs_children(memory: KV) -> None:
    with pytest.raises(kvorum.InvalidArgument, match="needs child processes"):
        await Queue(memory, "jobs").run(print, max_jobs_per_child=1)


async def test_the_wait_for_the_store_in_finish_is_outside_the_time_limit(memory: KV) -> None:
    queue, (slow, connection) = Queue(memory, "jobs"), connect(memory)
    connection.delay_seconds = 0.1
    await queue.put(1)

    async def handle(job: Job[int]) -> None:
        await job.finish(slow.atomic().put("result", 1))
        await asyncio.Event().wait()  # The time limit applies again.

    await errors_of(queue, handle, time_limit=0.05)
    assert await memory.exists("result")


async def test_a_blocked_output_stops_new_jobs_but_not_the_renewals(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reporter, "_BEHIND_CALLS", 2)
    monkeypatch.setattr(renewed_lease, "_RENEWALS", 3000)  # three times a second
    queue, may_write, written = Queue(memory, "jobs"), threading.Event(), list[Any]()
    has_failed, may_end = asyncio.Event(), asyncio.Event()
    long = await queue.put("long")
    for _ in range(10):
        await queue.put("fails")

    def write(line: object) -> None:
        written.append(may_write.wait(DEADLINE_SECONDS) and line)

    async def handle(job: Job[str]) -> None:
        if job.value == "fails":
            has_failed.set()
            raise ValueError("no")
        await may_end.wait()

    log = logging.Handler()
    monkeypatch.setattr(log, "emit", write)
    monkeypatch.setattr(logging.getLogger("kvorum.patterns"), "handlers", [log])
    working = asyncio.create_task(
        queue.run(handle, concurrency=2, lease=1000, until_empty=True, on_outcome=write)
    )
    async with asyncio.timeout(DEADLINE_SECONDS):
        await has_failed.wait()
        expiries = set[object]()
        while len(expiries) < 2:  # A renewal sends no event.
            holds = await memory.list("queue:jobs:hold:running:")
            expiries |= {hold.expires_at for hold in holds if hold.key.endswith(long)}
            await asyncio.sleep(0.01)
    assert (await queue.statistics()).waiting > 0
    assert written == []
    may_write.set()
    may_end.set()
    await working
    assert len([one for one in written if isinstance(one, Outcome)]) == 11
    assert len([one for one in written if getattr(one, "exc_info", None)]) == 10


async def test_an_initializer_needs_child_processes(memory: KV) -> None:
    with pytest.raises(InvalidArgument, match="add `processes`"):
        await Queue(memory, "mails").run(print, initializer=print, until_empty=True)
