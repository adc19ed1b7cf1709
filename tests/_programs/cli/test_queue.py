"""`kvorum queue`, except for `work`."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

import kvorum as library
from kvorum import KV, SyncKV
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.store import OpenStore
from kvorum.patterns import Queue, sync
from kvorum.patterns.shared.leases import this_process
from kvorum.toolkit import partition_of
from tests.support.client.jobs import fail, take
from tests.support.command_line import Ran, kvorum

pytestmark = pytest.mark.slow

MAILS = "{mails}"
"""A name that suits every store."""


@pytest.fixture
def store() -> Iterator[OpenStore]:
    with OpenStore("memory:", 10) as opened:
        yield opened


def queue(*arguments: str, stdin: str = "") -> Ran:
    return kvorum("queue", *arguments, stdin=stdin)


def as_json(*arguments: str) -> Any:
    return json.loads(queue(*arguments, "--json").out)


def add_dead(
    store: OpenStore | SyncKV, *values: str, key: str | None = None, name: str = "mails"
) -> list[str]:
    async def add(kv: KV) -> list[str]:
        mails, ids = Queue(kv, name), []
        for value in values:
            ids.append(await mails.put(value, key=key, priority=9))
            await fail(mails, 1)
        return ids

    return store.run(add)


def test_list_and_status_show_counts_and_jobs(every_store: SyncKV) -> None:
    assert queue("list") == Ran(0, "", b"", "no queue has jobs\n")
    add_dead(every_store, "lost", name=MAILS)
    running = queue("put", MAILS, "ann").out.strip()
    every_store.run(lambda kv: take(Queue(kv, MAILS)))
    for value in ("bob", "eve"):
        queue("put", MAILS, value)
    queue("put", MAILS, "later", "--delay", "2h")
    every_store.run(lambda kv: Queue(kv, "{reports}").schedule("weekly", 1, cron="0 9 * * MON"))

    listed = [line.split()[:5] for line in queue("list").out.splitlines()]
    assert listed[1:] == [[MAILS, "2", "1", "1", "1"], ["{reports}", "0", "1", "0", "0"]]
    assert [found["name"] for found in as_json("list", "{rep")["queues"]] == ["{reports}"]
    shown = queue("status", MAILS, "--limit", "1")
    assert re.search(rf'{running} +{re.escape(this_process())} +\d+s +1 +"ann"', shown.out)
    assert re.search(r'"bob" *\nand 1 more\n', shown.out)
    assert re.search(r'1h59m +delay +"later"', shown.out)
    assert "`kvorum queue dead '{mails}'`" in shown.err
    assert "0 9 * * MON (UTC)" in queue("status", "{reports}").out
    status = as_json("status", MAILS)
    assert [job["state"] for job in status["jobs"]] == ["running", "waiting", "waiting", "delayed"]
    assert (status["waiting"], status["jobs"][0]["worker"]) == (2, this_process())


def test_put_passes_on_its_options(store: OpenStore) -> None:
    options = ("--at", "2100-01-31 09:30+01:00", "--priority", "-3", "--key", "k")
    job = queue("put", "mails", "-", *options, stdin='{"price": 3.10}').out.strip()
    assert as_json("put", "mails", "other", "--key", "k") == {"id": job}
    assert '"value": {"price": 3.10}' in queue("status", "mails", job, "--json").out
    found = as_json("status", "mails", job)
    assert (found["state"], found["priority"], found["key"]) == ("delayed", -3, "k")
    late = datetime.fromisoformat(found["due_at"]) - datetime(2100, 1, 31, 8, 30, tzinfo=UTC)
    assert 0 <= late.total_seconds() < 0.01


def test_dead_jobs_are_shown_as_text(store: OpenStore, monkeypatch: pytest.MonkeyPatch) -> None:
    (job,) = add_dead(store, "[red]\x1b[2J\n" + "x" * 20_000)
    for ran in (queue("dead", "mails"), queue("status", "mails", job)):
        assert r"ValueError: [red]\x1b[2J\nxxx" in ran.out
        assert "(19.5 KiB)" in ran.out
        assert len(ran.out) < 11_000
    assert ", in fail\n" in ran.out
    assert "\x1b" not in ran.out
    assert ", in fail\n" in as_json("status", "mails", job)["traceback"]
    assert len(as_json("dead", "mails")["value"]) == 20_010
    add_dead(store, "second")
    assert len(queue("dead", "mails", "--json").out.splitlines()) == 2
    assert "raise --limit" in queue("dead", "mails", "-n", "1").err
    queue("put", "mails", "word " * 100)
    monkeypatch.setattr(console, "out", lambda: Console(width=80))
    assert len(queue("dead", "mails").out.splitlines()) == 6
    assert len(queue("status", "mails").out.splitlines()) == 5


def test_dead_jobs_are_retried_and_deleted(every_store: SyncKV) -> None:
    def dead(*options: str) -> list[str]:
        lines = queue("dead", MAILS, "--json", *options).out.splitlines()
        return [json.loads(line)["id"] for line in lines]

    first, second, third, last = add_dead(every_store, "ann", "bob", "eve", "joe", name=MAILS)
    assert (dead(), dead("--search", "BOB")) == ([last, third, second, first], [second])
    assert "no dead jobs that contain 'max'" in queue("dead", MAILS, "--search", "max").err
    ran = queue("retry", MAILS, first, "unknown", second, first)
    assert (ran.status, ran.out) == (1, "retried 2 jobs\n")
    assert "has no dead job 'unknown'" in ran.err
    every_store.run(lambda kv: take(Queue(kv, MAILS)))
    ran = queue("delete", MAILS, first, second, third)
    assert (ran.status, ran.out) == (1, "deleted 1 job\n")
    assert re.findall(r"it was retried and is (\w+)", ran.err) == ["running", "waiting"]
    every_store.run(lambda kv: Queue(kv, MAILS).put("failing", priority=10))
    every_store.run(lambda kv: fail(Queue(kv, MAILS), 1, max_attempts=2))
    failing = as_json("status", MAILS)["jobs"][-1]["id"]
    assert as_json("delete", MAILS, failing) == {"deleted": 1}
    assert as_json("delete", MAILS, first, "--force") == {"deleted": 1}
    assert queue("delete", MAILS, "--all-dead") == Ran(0, "deleted 1 job\n", b"deleted 1 job\n", "")
    assert queue("retry", MAILS, "--all") == Ran(
        0, "", b"", "the queue '{mails}' has no dead jobs\n"
    )
    assert [job["id"] for job in as_json("status", MAILS)["jobs"]] == [second]


def test_a_queue_of_one_partition_is_changed_only_if_the_partition_is_named(
    store: OpenStore,
) -> None:
    def shop(line: str, partition: str = "") -> Ran:
        return queue(*line.split(), "--namespace", f"shop{partition}")

    store.run(lambda kv: kv.namespaces.create("shop", partitions=2))
    assert "give --foreign" in shop("put mails 1", "/1").err
    job = shop("put mails 1 --foreign", "/1").out.strip()
    assert job in shop("status mails").out
    for line in ("put mails 2", f"delete mails {job}", "retry mails --all"):
        ran = shop(line)
        assert (ran.status, "give --namespace shop/1" in ran.err) == (1, True)
    shop("put mails 1 --foreign", "/0")
    assert "several partitions" in shop("dead mails").err
    assert "--foreign" in shop("put {a} 1", f"/{1 - partition_of('a', 2)}").err
    shop("put {a} 1", f"/{partition_of('a', 2)}")
    listed = [
        (one["name"], one["partition"]) for one in json.loads(shop("list --json").out)["queues"]
    ]
    assert listed == [("mails", "shop/0"), ("mails", "shop/1"), ("{a}", None)]
    assert "did you mean '{a}'?" in shop("status {aa}").err


def test_damaged_keys_are_named_and_hide_no_other_queue(store: OpenStore) -> None:
    job = queue("put", "mails", "1").out.strip()
    for key in (f"queue:mails:job:{job}", "queue:broken:place:ready:x"):
        kvorum("put", key, "1")
    assert f"{job}' is damaged" in queue("status", "mails").err
    ran = queue("list")
    assert (ran.status, "mails" in ran.out, "place:ready:x' is damaged" in ran.err) == (
        1,
        True,
        True,
    )


def test_a_job_whose_key_is_in_use_stays_dead(store: OpenStore) -> None:
    ids = add_dead(store, "a", "b", key="k")
    ran = queue("retry", "mails", "--all")
    assert (ran.status, ran.out) == (1, "retried 1 job\n")
    assert ran.err == "1 job not retried, because other jobs have the same keys\n"
    assert "has the key 'k'" in queue("retry", "mails", *ids).err


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        ("status Mails", 0),
        ("status mail 1", 1),
        ("dead mials", 0),
        ("retry mail --all", 0),
        ("delete mail 1", 1),
        ("put mail 1", 0),
    ],
)
def test_a_misspelled_name_gets_a_hint(store: OpenStore, arguments: str, status: int) -> None:
    queue("put", "mails", "1")
    ran = queue(*arguments.split())
    assert ran.status == status
    assert ran.err.endswith("did you mean 'mails'?\n")


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        ("retry mails", 2, "or --all"),
        ("delete mails 1 --all-dead", 2, "or --all-dead"),
        ("put mails 1 --at tomorrow", 2, "is not a time"),
        ("put mails 1 --at 2100-01-01 --delay 1", 2, "not both"),
        ("status queue:mails", 1, "':' is not allowed"),
        ("status mails", 0, "or its name is misspelled"),
    ],
)
def test_errors_say_what_to_do(store: OpenStore, arguments: str, status: int, message: str) -> None:
    ran = queue(*arguments.split())
    assert ran.status == status
    assert message in ran.err


@pytest.mark.slow
def test_a_shell_completes_queues_and_dead_jobs(tmp_path: Path) -> None:
    def complete(line: str, target: Path | str) -> list[str]:
        environment = {
            **os.environ,
            "KVORUM_TARGET": str(target),
            "_KVORUM_COMPLETE": "complete_bash",
            "COMP_WORDS": f"kvorum queue {line}",
            "COMP_CWORD": str(len(line.split(" ")) + 1),
        }
        command = [sys.executable, "-m", "kvorum"]
        ran = subprocess.run(command, capture_output=True, text=True, check=True, env=environment)
        assert ran.stderr == ""
        return ran.stdout.split()

    place, missing = tmp_path / "store", tmp_path / "missing"
    with library.open_sync(place) as kv:
        ids = [sync.Queue(kv, name).put(1) for name in ("mails", "m$(date)", "maps", "orders")]
        kv.run(lambda inner: fail(Queue(inner, "mails"), 1))
    assert complete("status m", place) == ["mails", "maps"]
    assert complete(f"retry --target {place} mails {ids[0][:2]}", missing) == ids[:1]
    assert complete("status m", missing) == []
    assert not missing.exists()


def test_jobs_are_cancelled_and_schedules_are_listed_and_ended(every_store: SyncKV) -> None:
    [dead] = add_dead(every_store, "lost", name=MAILS)
    waiting = queue("put", MAILS, "ann", "--key", "ann").out.strip()
    weekly = every_store.run(lambda kv: Queue(kv, MAILS).schedule("weekly", 1, cron="0 9 * * MON"))
    assert re.search(r"weekly +0 9 \* \* MON \(UTC\) +delayed", queue("schedules", MAILS).out)
    assert [job["id"] for job in as_json("schedules", MAILS)["schedules"]] == [weekly]
    assert "there is no schedule 'ann'" in queue("unschedule", MAILS, "ann").err
    ran = queue("cancel", MAILS, dead, weekly, waiting)
    assert ran.out == "cancelled 1 job\n"
    assert f"the job '{dead}' was not cancelled" in ran.err
    assert "use unschedule" in ran.err
    assert as_json("unschedule", MAILS, "weekly") == {"unscheduled": 1}
    assert "has no schedules" in queue("schedules", MAILS).err


def test_a_command_sets_and_replaces_a_schedule(every_store: SyncKV) -> None:
    job = as_json("schedule", MAILS, "weekly", "1", "--every", "1d")["id"]
    cron = ("--cron", "0 9 * * MON", "--timezone", "Europe/Berlin")
    assert queue("schedule", MAILS, "weekly", '{"to": "ann"}', *cron).out == f"{job}\n"
    [found] = sync.Queue(every_store, MAILS).schedules()
    assert (found.value, found.schedule) == ({"to": "ann"}, "0 9 * * MON (Europe/Berlin)")
    assert "either --cron or --every" in queue("schedule", MAILS, "weekly", "1").err


def test_purge_deletes_the_waiting_jobs(every_store: SyncKV) -> None:
    mails = sync.Queue(every_store, MAILS)
    mails.schedule("weekly", 1, every=600_000)
    mails.put(2)
    mails.put(3, delay=1000, group="g")
    assert queue("purge", MAILS).out == "deleted 2 jobs\n"
    assert as_json("purge", MAILS) == {"deleted": 0}
    assert [job.key for job in mails.schedules()] == ["weekly"]


def test_groups_are_shown_paused_and_resumed(every_store: SyncKV) -> None:
    ids = [queue("put", MAILS, "1", "--group", group).out.strip() for group in "abb"]
    assert queue("pause", MAILS, "a").out == "the group 'a' is paused\n"
    assert re.search(r"b +2 +active +\d+s\s+a +1 +paused +\d+s", queue("status", MAILS).out)
    assert "a (paused)" in queue("status", MAILS, ids[0]).out
    [paused] = as_json("status", MAILS)["paused_groups"]
    assert paused == {**paused, "name": "a", "jobs": 1, "is_paused": True}
    assert "(paused)" in queue("list").out
    assert as_json("status", MAILS, ids[0])["group"] == "a"
    assert queue("resume", MAILS, "a").out == "the group 'a' is resumed\n"
    assert "is not paused" in queue("resume", MAILS, "a").err
    assert not sync.Queue(every_store, MAILS).statistics().paused_groups
