"""An import replaces a record only on request, says what it has written, and can be repeated."""

import json
import random
import re
import time
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvorum import IndexEntry, SyncKV, open_sync
from kvorum._programs.cli.data import transfer
from kvorum._programs.importer import bulk, procedure
from kvorum._programs.importer.existing import Existing, count_repeated
from kvorum._programs.json_lines.records import Record
from tests.support.command_line import Ran, Store


class Target:
    """A store, and a file for it."""

    def __init__(self, kv: SyncKV, folder: Path) -> None:
        self.kv, self._run, self._file = kv, Store(folder / "data"), folder / "lines"

    def load(self, lines: list[dict[str, Any]], *options: str) -> Ran:
        self._file.write_text("".join(json.dumps(line) + "\n" for line in lines))
        return self._run("import", str(self._file), *options)

    def content(self) -> dict[str, Any]:
        return {entry.key: entry.value for entry in self.kv.scan()}


@pytest.fixture
def target(tmp_path: Path) -> Iterator[Target]:
    with open_sync(tmp_path / "data") as kv:
        yield Target(kv, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("option", ["", "--replace", "--keep-existing"])
def test_an_import_follows_a_model(target: Target, option: str) -> None:
    chance, model = random.Random(1), dict[str, int]()
    for _ in range(25):
        if chance.random() < 0.3:
            target.kv.delete_range(start="")
            model = {}
        rows = [(chance.choice("abcdef"), chance.randrange(2)) for _ in range(3)]
        ran = target.load([{"key": key, "value": value} for key, value in rows], *option.split())
        claims = {*rows, *model.items()}
        is_refused = not option and len(claims) > len(dict(claims))
        if option == "--replace":
            model |= dict(rows)
        elif not is_refused:
            model = dict(reversed(rows)) | model
        assert (ran.status, target.content()) == (is_refused, model)
        assert ("nothing was written" in ran.err) == is_refused


@pytest.mark.parametrize(
    "more",
    [{"ttl": 600}, {"metadata_base64": "AA=="}, {"index_entries": [{"index": "i", "value": "y"}]}],
)
def test_a_record_is_more_than_its_value(target: Target, more: dict[str, Any]) -> None:
    revision = target.kv.put("a", 1, index_entries=[IndexEntry("i", "x")])
    assert "'a' exists with" in target.load([{"key": "a", "value": 1} | more]).err
    lines = [{"key": "a", "value": 1}, {"key": "b", "value": 1} | more]
    assert target.load(lines).err == "imported 1 record\nrecords that the store already had: 1\n"
    assert target.load(lines).status == 0
    assert target.kv.revision() == revision + 1


@pytest.mark.parametrize(("option", "left"), [("", 7200), ("--keep-existing", 3600)])
def test_an_equal_record_lives_at_least_as_long_as_the_file_says(
    target: Target, option: str, left: int
) -> None:
    target.kv.put("short", 1, ttl=3600)
    target.kv.put("long", 1, ttl=86_400)
    lines = [{"key": key, "value": 1, "ttl": 7200} for key in ("long", "short", "new")]
    for some in lines[:1], lines:
        assert target.load(some, *option.split()).status == 0
    ttls = [target.kv.ttl(key) for key in ("short", "long", "new")]
    assert ttls == pytest.approx([left, 86_400, 7200], abs=600)


@pytest.mark.slow
def test_a_pipe_that_is_refused_late_counts_its_writes_and_can_be_repeated(
    target: Target, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(procedure, "PIPE_CHECK_SECONDS", 0.0)
    monkeypatch.setattr(transfer, "size_of", lambda _: None)
    lines = [{"key": f"k{number}", "value": number} for number in range(4000)]
    target.kv.put("k700", "newer")
    ran = target.load(lines)
    assert (ran.status, "'k700' exists with another value" in ran.err) == (1, True)
    [written] = re.findall(r"imported ([\d,]+)", ran.err)
    assert (written, target.content()["k700"]) == (f"{len(target.content()) - 1:,}", "newer")
    target.kv.delete("k700")
    assert (target.load(lines).status, len(target.content())) == (0, 4000)


def test_the_time_of_the_checks_counts_for_an_expiry_but_not_for_a_ttl(
    target: Target, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, check = time.time, procedure.Import._check

    async def slow_check(*arguments: Any) -> Any:
        clock = type("Clock", (), {"time": staticmethod(lambda: now() + 7200)})
        monkeypatch.setattr("kvorum._programs.importer.record_writer.time", clock)
        return await check(*arguments)

    def expiring(key: str, hours: int) -> dict[str, Any]:
        at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(now() + hours * 3600))
        return {"key": key, "value": 1, "expires_at": at}

    monkeypatch.setattr(procedure.Import, "_check", slow_check)
    old = {"key": "old", "value": 1, "ttl": 3600.0}
    ran = target.load([expiring("past", -1), expiring("soon", 1), expiring("late", 3), old])
    assert ran.err == "imported 2 records\nskipped expired records: 2\n"
    assert [target.kv.ttl(key) for key in ("late", "old")] == pytest.approx([3600] * 2, abs=600)


@pytest.mark.slow
async def test_the_checks_keep_no_records_in_memory() -> None:
    async def records() -> Any:
        for number in range(40_000):
            yield Record(f"{number:0200}", b"")

    tracemalloc.start()
    try:
        with bulk.holding() as held:
            await held.fill(records())
            tracemalloc.reset_peak()
            assert count_repeated(((0, one) for one in held), Existing.REFUSE) == 0
            assert tracemalloc.get_traced_memory()[1] < 2_000_000
    finally:
        tracemalloc.stop()
