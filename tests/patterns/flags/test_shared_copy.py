"""Feature flags without a `with` block: they load on first use, and end with their store."""

import asyncio
import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

import kvorum
from kvorum import KV, Closed, NamespaceNotFound, Unavailable
from kvorum.patterns import FeatureFlags, sync
from kvorum.patterns.flags import flags as module
from kvorum.patterns.flags import local_copy
from kvorum.patterns.flags.records import FlagSet, Records
from kvorum.patterns.flags.rules import Flag
from tests.support.client.outages import connect, unreachable_target
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.polling import wait_for
from tests.support.programs import run_program

ON = Flag("sale", salt="sale", percentage=100).encode()


def tasks() -> set[asyncio.Task[Any]]:
    return {task for task in asyncio.all_tasks() if task.get_name() == "kvorum background"}


async def test_objects_share_one_task_that_ends_with_the_store(
    caplog: pytest.LogCaptureFixture,
) -> None:
    kv, others = kvorum.open("memory:"), tasks()
    flags = FeatureFlags(kv)
    async with kv:
        await flags.turn_on("sale")
        assert FeatureFlags(kv).is_enabled("sale", default=False)
        await FeatureFlags(kv.namespace("default")).turn_off("sale")
        assert not flags.is_enabled("sale")
        [task] = tasks() - others
    await task
    caplog.clear()
    assert [flags.is_enabled("sale", default=True) for _ in range(2)] == [False, False]
    [warning] = caplog.messages
    assert "the store is closed" in warning
    with pytest.raises(Closed):
        await flags.wait_for(0)
    async with kv:
        await flags.wait_for(await flags.turn_on("new"))
        assert flags.is_enabled("new")


@pytest.mark.parametrize("loads", [True, False])
def test_a_store_in_memory_that_is_opened_again_gets_a_new_copy(loads: bool) -> None:
    async def first() -> None:
        async with kv:
            if loads:
                await flags.wait_for(0)
            await flags.turn_on("search")
            await flags.turn_on("sale")

    async def second() -> None:
        async with kv:
            await flags.turn_off("sale")
            assert not flags.is_enabled("sale")
            assert not FeatureFlags(kv).is_enabled("search", default=False)

    kv = kvorum.open("memory:")
    flags = FeatureFlags(kv)
    asyncio.run(first())
    asyncio.run(second())


def test_a_directory_that_is_opened_again_keeps_its_copy_and_shows_writes(tmp_path: Path) -> None:
    async def check(*, after: Any = None) -> bool:
        async with kv:
            if after:
                await after("sale")
            is_enabled = flags.is_enabled("sale")
            await flags.wait_for(0)
            return is_enabled

    kv = kvorum.open(tmp_path)
    flags = FeatureFlags(kv)
    assert asyncio.run(check(after=flags.turn_on))
    assert asyncio.run(check())
    assert not asyncio.run(check(after=flags.turn_off))


async def test_checks_see_recent_writes_before_the_copy_is_loaded(memory: KV) -> None:
    flags, others = FeatureFlags(memory), tasks()
    for name in "set", "updated", "deleted":
        await flags.set(name, percentage=100)
    await flags.update("updated", enabled=False)
    await flags.delete("deleted")
    assert tasks() <= others
    with patch.object(local_copy, "read_without_loop", return_value=None):  # The store is slow.
        assert (flags.is_enabled("set"), flags.is_enabled("updated")) == (True, False)
        assert flags.evaluate_all() == {"set": True, "updated": False}
        with pytest.raises(kvorum.UnknownFlag):
            flags.is_enabled("deleted")
        later = local_copy.monotonic() + module.DEFAULT_STALE_SECONDS
        with patch.object(local_copy, "monotonic", return_value=later), pytest.raises(Unavailable):
            flags.is_enabled("set")
    await flags.wait_for(0)
    await memory.delete("flag:set")
    await eventually(lambda: not flags.is_enabled("set", default=False))


async def test_checks_return_defaults_until_an_outage_ends(
    memory: KV, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(local_copy, "_PAUSE_SECONDS", 0.001)
    await memory.put("flag:sale", ON, type="bytes")
    kv, connection = connect(memory)
    monkeypatch.setattr(local_copy, "borrowed", AsyncMock(return_value=kv))
    connection.is_down = True
    with pytest.raises(kvorum.DeadlineExceeded):
        await FeatureFlags(kv).wait_for(0, timeout=0.001)
    await eventually(lambda: FeatureFlags(kv).value("sale", None, False) or connection.refused > 3)
    with pytest.raises(Unavailable, match="the test has ended"):
        FeatureFlags(kv).is_enabled("sale")
    assert FeatureFlags(kv).evaluate_all() == {}
    assert caplog.text.count("the test has ended") == 1
    gc.collect()
    connection.is_down = False
    await eventually(lambda: FeatureFlags(kv).is_enabled("sale", default=False))


@pytest.mark.parametrize("opens", [True, False], ids=["in a lifespan", "by the check"])
@pytest.mark.parametrize("kind", ["memory", "exclusive", "directory", "partition"])
async def test_the_first_check_in_an_event_loop_gives_the_stored_answer(
    kind: str, opens: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "BRIEF_WAIT_SECONDS", DEADLINE_SECONDS)
    whole = kvorum.open("memory:" if kind == "memory" else tmp_path, exclusive=kind == "exclusive")
    try:
        kv = await whole if opens else whole
        if kind == "partition":
            await kv.namespaces.create("shop", partitions=2)
            kv = kv.namespace("shop").partition("a")
        await kv.put("flag:99", ON, type="bytes")
        flags = FeatureFlags(kv)
        assert flags.is_enabled("99", default=False)
        await kv.delete("flag:99")
        await eventually(lambda: not flags.is_enabled("99", default=False))
    finally:
        await whole.close()


async def test_the_first_check_does_not_wait_for_a_request_that_is_opening_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "BRIEF_WAIT_SECONDS", DEADLINE_SECONDS)
    with kvorum.open_sync(tmp_path) as other:
        other.put("flag:sale", ON, type="bytes")
    flags = FeatureFlags(kv := kvorum.open(tmp_path))
    try:
        request = asyncio.create_task(kv.get("cart"), eager_start=True)
        assert flags.is_enabled("sale", default=False)
        await request
        await kv.delete("flag:sale")
        await eventually(lambda: not flags.is_enabled("sale", default=False))
    finally:
        await kv.close()


async def test_an_exclusive_store_loads_the_flags_before_their_first_check(tmp_path: Path) -> None:
    async with kvorum.open(tmp_path, exclusive=True) as kv:
        await kv.put("flag:sale", ON, type="bytes")
        flags = FeatureFlags(kv)
        await eventually(lambda: flags.revision > 0)


async def test_a_worker_that_starts_in_an_outage_blocks_only_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "BRIEF_WAIT_SECONDS", 0.1)
    with (
        unreachable_target() as target,
        patch.object(local_copy, "read_without_loop", wraps=local_copy.read_without_loop) as read,
    ):
        async with kvorum.open(target) as kv:
            assert all(FeatureFlags(kv).is_enabled("sale", default=True) for _ in range(9))
    assert read.call_count == 1


async def test_checks_return_defaults_without_the_permission(
    memory: KV, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(local_copy, "_PAUSE_SECONDS", 0)
    flags = FeatureFlags(memory)
    with patch.object(Records, "read", side_effect=kvorum.PermissionDenied("no role")):
        assert flags.is_enabled("sale", default=True)
        with pytest.raises(kvorum.PermissionDenied):
            flags.is_enabled("sale")
    assert "no role" in caplog.text
    await memory.put("flag:sale", ON, type="bytes")
    await eventually(lambda: flags.is_enabled("sale", default=False))


async def test_the_copy_stays_current_without_an_object(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sooner(seconds: float, *given: Any, **options: Any) -> asyncio.TimerHandle:
        return call_later(seconds / 100, *given, **options)

    others, call_later = tasks(), asyncio.get_running_loop().call_later
    monkeypatch.setattr(asyncio.get_running_loop(), "call_later", sooner)
    await FeatureFlags(memory).wait_for(await memory.put("flag:sale", ON, type="bytes"))
    [task] = tasks() - others
    gc.collect()
    await asyncio.sleep(20)
    await memory.delete("flag:sale")
    await eventually(lambda: not FeatureFlags(memory).is_enabled("sale", default=False))
    assert tasks() - others == {task}


@pytest.mark.parametrize("namespace", ["default", "shop"])
async def test_the_copy_keeps_no_dropped_store_open(tmp_path: Path, namespace: str) -> None:
    kv, others = await kvorum.open(tmp_path, exclusive=True), tasks()
    await kv.namespaces.create("shop")
    await kv.put("flag:invalid", 1)
    flags, connection = FeatureFlags(kv.namespace(namespace)), weakref.ref(kv._backend.connection)
    await flags.wait_for(await flags.turn_on("sale"))
    [task] = tasks() - others
    del flags, kv
    await eventually(lambda: gc.collect() >= 0 and connection() is None)
    await task
    async with kvorum.open(tmp_path, exclusive=True) as again:
        assert await again.namespace(namespace).exists("flag:sale")


def test_the_copy_keeps_no_thread_of_a_dropped_store() -> None:
    kv = kvorum.open_sync("memory:")
    assert sync.FeatureFlags(kv).is_enabled("sale", default=True)
    loop = kv.run(lambda _: asyncio.sleep(0, asyncio.get_running_loop()))
    del kv
    wait_for(lambda: gc.collect() >= 0 and loop.is_closed())


async def test_opening_loads_the_flags_that_exist_by_then(tmp_path: Path) -> None:
    kv = kvorum.open(tmp_path)
    flags = FeatureFlags(kv)
    with patch.object(module, "BRIEF_WAIT_SECONDS", DEADLINE_SECONDS):
        for is_on in False, True:
            async with kvorum.open(tmp_path) as other:
                await FeatureFlags(other).set("payments", percentage=100 * is_on)
            async with kv:
                assert flags.is_enabled("payments", default=not is_on) is is_on


async def test_opening_waits_only_briefly_and_can_be_cancelled() -> None:
    async def silent(*_: object, **__: object) -> None:
        has_begun.set()
        await answers.wait()
        raise Closed("the test has ended")

    kv, has_begun, answers = kvorum.open("memory:"), asyncio.Event(), asyncio.Event()
    flags = FeatureFlags(kv)
    with patch.object(Records, "read", silent):
        with patch.object(module, "BRIEF_WAIT_SECONDS", DEADLINE_SECONDS):
            opening = asyncio.ensure_future(kv)
            await has_begun.wait()
            opening.cancel()
            await asyncio.wait([opening])
        with pytest.raises(Closed):
            await kv.get("a")
        with patch.object(module, "BRIEF_WAIT_SECONDS", 0.01):
            async with kv:
                assert flags.is_enabled("payments", default=True)
        answers.set()


async def test_checks_do_not_wait_for_the_watch(memory: KV) -> None:
    await FeatureFlags(memory).turn_on("sale")
    with patch.object(kvorum.Watch, "begin", asyncio.Event().wait):
        await FeatureFlags(memory).wait_for(0)
        assert FeatureFlags(memory).is_enabled("sale", default=False)


async def test_a_refused_watch_does_not_cause_a_load_for_each_check(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_copy, "_PAUSE_SECONDS", 3600)
    flags, others = FeatureFlags(memory), tasks()
    with patch.object(kvorum.Watch, "begin", side_effect=kvorum.PermissionDenied("no")) as begin:
        for _ in range(5):
            flags.explain("sale")
            await eventually(lambda: begin.called and tasks() <= others)
    assert begin.call_count == 1


async def test_the_task_ends_with_its_namespace(memory: KV) -> None:
    others = tasks()
    for name in ("first", "second"):
        flags = FeatureFlags(memory.namespace("shop"))
        with pytest.raises(NamespaceNotFound):
            await flags.wait_for(0)
        if name == "first":  # Later, checks use the last copy.
            with pytest.raises(NamespaceNotFound):
                flags.is_enabled("sale")
            assert flags.is_enabled("sale", default=True)
        await memory.namespaces.create("shop")
        await flags.wait_for(await flags.turn_on(name))
        assert flags.is_enabled(name)
        await memory.namespaces.drop("shop")
        await eventually(lambda: tasks() <= others)


def test_the_copy_outlasts_the_event_loop_of_a_view() -> None:
    async def view() -> bool:
        await FeatureFlags(kv).wait_for(0)
        return FeatureFlags(kv).is_enabled("sale", default=False)

    kv = kvorum.open("memory:")
    try:
        assert not asyncio.run(view())
        asyncio.run(FeatureFlags(kv).turn_on("sale"))
        assert asyncio.run(view())
    finally:
        asyncio.run(kv.close())


def test_the_first_checks_of_all_threads_wait_for_one_loading() -> None:
    def view(_: int) -> bool:
        together.wait()
        return sync.FeatureFlags(kv).is_enabled("sale", default=False)

    together = threading.Barrier(8)
    with (
        patch.object(module, "BRIEF_WAIT_SECONDS", DEADLINE_SECONDS),
        patch.object(Records, "read", autospec=True, side_effect=Records.read) as read,
        kvorum.open_sync("memory:") as kv,
        ThreadPoolExecutor(8) as threads,
    ):
        sync.FeatureFlags(kv).turn_on("sale")
        assert all(threads.map(view, range(8)))
        assert read.call_count == 1


def test_only_a_check_without_a_default_waits_for_a_slow_store(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def slow(records: Records, timeout: float | None) -> FlagSet:
        await eventually(answers.is_set)
        await asyncio.sleep(0.05)
        return await read(records, timeout)

    read, answers = Records.read, threading.Event()
    monkeypatch.setattr(Records, "read", slow)
    monkeypatch.setattr(module, "BRIEF_WAIT_SECONDS", 0.01)
    with kvorum.open_sync("memory:", timeout=DEADLINE_SECONDS) as kv:
        flags = sync.FeatureFlags(kv)
        kv.put("flag:sale", ON, type="bytes")
        assert not flags.is_enabled("sale", default=False)
        with patch.object(kv, "run", side_effect=AssertionError):
            assert not flags.is_enabled("sale", default=False)
        answers.set()
        assert flags.is_enabled("sale")


@pytest.mark.slow
@pytest.mark.parametrize("first", ["", "import gevent.monkey; gevent.monkey.patch_all(ssl=False)"])
def test_loaded_flags_follow_changes_after_a_fork(first: str, tmp_path: Path) -> None:
    program = """
import kvorum
from kvorum.patterns.sync import FeatureFlags

kv = kvorum.open_sync(target, timeout=40)
flags = FeatureFlags(kv)
flags.turn_on("sale")

def follow():
    while flags.is_enabled("sale", default=False):
        time.sleep(0.01)

print(flags.is_enabled("sale"))
forked(lambda: (flags.is_enabled("sale"), kv.delete("flag:sale"), follow()))
follow()
"""
    assert run_program(first + program, tmp_path) == ["True", "child (True, True, None)"]
