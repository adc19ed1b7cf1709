"""A clock that was wrong at the start is reported, and a restore returns to the real time."""

import asyncio
import re
import shlex
import time
from contextlib import aclosing
from pathlib import Path

import pytest

import kvorum
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.patterns import Queue, RateLimiter
from kvorum_node.bootstrap import clock_reset
from kvorum_node.group.log_clock import LogClock
from kvorum_node.machine import Machine
from kvorum_node.observability import clocks
from kvorum_node.raft.types import DEFAULT_GROUP
from kvorum_node.storage.memory import MemoryEngine
from kvorumpb.v1.cluster_pb2 import BackupHeader
from kvorumpb.v1.command_pb2 import Transaction
from tests.support import command_line
from tests.support.client.log_clock import log_time
from tests.support.cluster.workload import until
from tests.support.node.served import config_at, serving
from tools.support import commands

HOUR, DAY = 3600, 86_400


async def run(*arguments: object) -> str:
    ran = await asyncio.to_thread(command_line.kvorum, *map(str, arguments))
    assert ran.status == 0, ran.err
    return " ".join((ran.out + ran.err).split())


def about(seconds: float) -> object:
    return pytest.approx(seconds, abs=HOUR / 4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("days", "report", "file_format"), [(365, "365d ahead of", 2), (-365, "365d behind", 1)]
)
async def test_a_namespace_returns_to_the_real_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, days: int, report: str, file_format: int
) -> None:
    monkeypatch.setattr(clocks, "CHECK_SECONDS", 0.05)
    monkeypatch.setattr(clock_reset, "_BATCH_ROWS", 3)
    config, real_ns = config_at(tmp_path / "old", *free_ports(1)), time.time_ns
    target, file, new = ("--target", config.listen), tmp_path / "file", tmp_path / "new"
    async with serving(config), kvorum.open(config.listen) as default:
        await RateLimiter(default, "a", limit=1, window=DAY).check("user")
        assert "log time" not in await run("status", *target)
        with monkeypatch.context() as patch:
            patch.setattr(time, "time_ns", lambda: real_ns() + days * (DAY + 1) * 10**9)
            # Up to version 0.11.0, a namespace began with the system clock of its first leader.
            patch.setattr(LogClock, "begin_at", lambda *_: None)
            await default.namespaces.create("shop")
            kv = default.namespace("shop")
            await kv.put("plain", 1)
        await kv.put("ttl", "large" * 2000, ttl=HOUR)
        await kv.leases.grant(ttl=HOUR, id=7)
        await kv.put("leased", 1, lease=7)
        await RateLimiter(kv, "a", limit=1, window=DAY).check("user")
        await Queue(kv, "jobs").schedule("often", 1, every=1)
        await run("snapshot", "save", file, "--max-format", file_format, *target)

        async def is_reported() -> bool:
            return f"log time is {report} the system clock of n1" in await run("status", *target)

        await until(is_reported)

    options = "--embedded", "--reset-clock", "--first-revision", 5000
    await run("snapshot", "restore", file, "--data-dir", new, *options)
    async with kvorum.open(new) as default:
        kv = default.namespace("shop")
        assert 5000 == await default.revision() <= await kv.revision() < 5010
        assert (await log_time(kv)).timestamp() == about(time.time())
        assert [await kv.ttl("ttl"), await kv.ttl("leased")] == [about(HOUR)] * 2
        entry = await kv.get("ttl")
        assert (entry.value, entry.updated_at.timestamp()) == ("large" * 2000, about(time.time()))
        assert (await kv.get("plain")).updated_at.timestamp() <= time.time()
        assert await RateLimiter(kv, "a", limit=1, window=DAY).check("user")
        assert not await RateLimiter(default, "a", limit=1, window=DAY).check("user")
        async with aclosing(Queue(kv, "jobs").consume()) as jobs, await anext(jobs):
            pass
        [job] = await Queue(kv, "jobs").schedules()
        assert job.due_at.timestamp() == about(time.time())


@pytest.mark.slow
@pytest.mark.parametrize(("hours", "report"), [(-14, "14h behind"), (14, "14h ahead of")])
async def test_an_embedded_store_warns_and_its_remedy_works(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    hours: int,
    report: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(clocks, "CHECK_SECONDS", 0.01)
    directory, real_ns = tmp_path / "my data", time.time_ns

    async def has_warned() -> bool:
        return report in caplog.text

    monkeypatch.setattr(
        "kvorum._base.platform.clocks.time_ns", lambda: real_ns() + hours * (HOUR + 1) * 10**9
    )
    async with kvorum.open(directory) as kv:
        await kv.put("ttl", 1, ttl=HOUR)
        assert "log time" not in caplog.text
        monkeypatch.setattr("kvorum._base.platform.clocks.time_ns", real_ns)
        await until(has_warned)
    async with kvorum.open(directory):
        [_, at_opening] = [message for message in caplog.messages if report in message]

    for command in re.findall("`kvorum (.*?)`", at_opening):
        await run(*shlex.split(command))
    directory.rename("old")
    (tmp_path / "NEW").rename(directory)
    caplog.clear()
    async with kvorum.open(directory) as kv:
        assert (await log_time(kv)).timestamp() == about(time.time())
        assert await kv.ttl("ttl") == about(HOUR)
    assert "log time" not in caplog.text


@pytest.mark.parametrize(
    ("header", "expiry_ms"),
    [
        pytest.param({"taken_at_ms": 20_000, "now_ms": 55_000}, 25_000, id="ahead"),
        pytest.param({"taken_at_ms": 80_000, "now_ms": 55_000}, 85_000, id="behind"),
        pytest.param({"taken_at_ms": 55_000, "now_ms": 55_000}, 60_000, id="idle"),
        pytest.param({"taken_at_ms": 20_000}, 30_000, id="ahead in 0.5.0"),
        pytest.param({"taken_at_ms": 55_000}, 60_000, id="idle in 0.5.0"),
    ],
)
def test_records_and_leases_are_deleted_at_the_moved_time(
    header: dict[str, int], expiry_ms: int
) -> None:
    engine, ttl = MemoryEngine(), {"ttl_ms": 10_000}
    writes = Transaction(
        operations=[{"put": {"key": b"a", **ttl}}, {"grant_lease": {"id": 7, **ttl}}]
    )
    commands.run(Machine(engine, DEFAULT_GROUP), writes, log_time_ms=50_000)
    list(clock_reset.reset_clock(engine, BackupHeader(log_time_ms=50_000, **header)))
    machine = Machine(engine, DEFAULT_GROUP)
    tables = machine.tables
    for time_ms, count in ((expiry_ms - 1, 1), (expiry_ms, 0)):
        commands.sweep(machine, log_time_ms=time_ms)
        found = tables.data.scan(), tables.expiry.scan(), tables.leases.by_expiry()
        assert [len(list(rows)) for rows in found] == [count] * 3
