"""An export shows one revision, and the recipe of the manual brings deleted records back."""

import json
import shlex
from pathlib import Path

import pytest

from kvorum import IndexEntry, limits, open_sync
from kvorum._programs.json_lines import records
from kvorum.atomic import Atomic
from kvorum.patterns import Index, sync
from tests.support.command_line import Store
from tests.support.page_commands import commands_below
from tests.support.polling import wait_for

pytestmark = pytest.mark.slow

PAGE = "docs/operations/backup-and-restore.md"
HOUR = 3600


def mail(value: str) -> list[IndexEntry]:
    return [IndexEntry("{user}:mail", value, unique=True)]


def content(place) -> dict[str, object]:
    return {entry.key: entry.value for entry in place.kv.scan("{user}:")}


def after_first_record(monkeypatch: pytest.MonkeyPatch, action) -> None:
    """Run the action between the first two pages of an export."""
    waiting, format_record = [action], records.format_record

    def interrupted(record):
        while waiting:
            waiting.pop()()
        return format_record(record)

    monkeypatch.setattr(limits, "DEFAULT_PAGE_RECORDS", 2)
    monkeypatch.setattr(records, "format_record", interrupted)


@pytest.mark.parametrize("compacts", [False, True])
def test_an_export_shows_one_revision_unless_allowed(place, monkeypatch, compacts: bool) -> None:
    kv, keys = place.kv.partition("{user}"), [f"{{user}}:{number}" for number in range(5)]

    def write(value: int) -> None:
        atomic = kv.atomic()
        for key in keys:
            atomic.put(key, value, ttl=HOUR)
        revision = atomic.commit().revision
        if compacts:
            kv.compact(revision)

    write(1)
    after_first_record(monkeypatch, lambda: write(2))
    ran = place("export", "{user}:", "--allow-inconsistent")
    lines = list(map(json.loads, ran.out.splitlines()))
    assert (ran.status, [line["key"] for line in lines]) == (0, keys)
    assert [line["value"] for line in lines] == ([1, 1, 2, 2, 2] if compacts else [1] * 5)
    assert ("not from one moment" in ran.err) == compacts
    assert compacts or len({line["expires_at"] for line in lines}) == 1


def test_an_export_that_loses_its_revision_leaves_no_file(place, monkeypatch, tmp_path) -> None:
    kv = place.kv.partition("{user}")
    for number in range(5):
        kv.put(f"{{user}}:{number}", 1)
    after_first_record(monkeypatch, lambda: kv.compact(kv.put("{user}:9", 1)))
    ran = place("export", "{user}:", "--output", str(tmp_path / "lines"))
    assert (ran.status, "--allow-inconsistent" in ran.err) == (1, True)
    assert not list(tmp_path.glob("lines*"))


def test_an_export_of_a_revision_is_complete_or_fails(place, monkeypatch, tmp_path: Path) -> None:
    kv, file = place.kv.partition("{user}"), tmp_path / "lines"
    revision = [kv.put(f"{{user}}:{number}", 1) for number in range(3)][-1]
    after_first_record(monkeypatch, lambda: kv.compact(kv.put("{user}:9", 1)))
    ran = place("export", "{user}:", "--revision", str(revision), "--output", str(file))
    assert (ran.status, "was compacted" in ran.err, file.exists()) == (1, True, False)
    if place.partitions:
        assert "/NUMBER" in place("export", "--revision", "1").err


@pytest.mark.parametrize("source", ["the history", "a backup"])
def test_the_recipe_restores_a_prefix_and_keeps_newer_writes(
    place, source: str, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.chdir(tmp_path)
    kv, backup = place.kv.partition("{user}"), str(tmp_path / "backup")
    kv.put("{user}:1", "old", ttl=HOUR, metadata=b"m", index_entries=mail("ann"))
    kv.put("{user}:2", "old", index_entries=mail("bob"))
    kv.put("{user}:3", "old")
    if source == "a backup":
        assert place("snapshot", "save", backup).status == 0
    assert place("delete", "--prefix", "{user}:").status == 0
    kv.put("{user}:2", "new")
    kv.put("{user}:4", "new")

    deletion = json.loads(place("deletions", "{user}:", "--json").out.splitlines()[-1])
    assert (deletion["deleted"], deletion["first"], deletion["last"]) == (3, "{user}:1", "{user}:3")
    mistaken = place("export", "{user}:", "--revision", str(deletion["revision"]))
    assert (mistaken.out, "export the revision before it" in mistaken.err) == ("", True)
    commands = commands_below(f"Restore a prefix from {source}", PAGE)
    for command in commands.replace("/backup/kvorum.snap", backup).splitlines():
        words = command.replace("user:", "{user}:").replace("4710", str(deletion["revision"] - 1))
        ran = place(*shlex.split(words.replace("--at-least 100", "--at-least 3"))[1:])
        assert ran.status == 0, ran.err
    assert "keys that exist, and were kept: 1" in ran.err
    assert list(content(place).values()) == ["old", "new", "old", "new"]
    [restored] = kv.list(index="{user}:mail")
    assert (restored.key, restored.metadata) == ("{user}:1", b"m")
    assert 0 < kv.ttl("{user}:1") < HOUR


def test_records_that_have_expired_since_the_revision_stay_away(place) -> None:
    kv = place.kv.partition("{user}")
    kv.put("{user}:1", 1)
    kv.put("{user}:2", 1, lease=(lease := kv.leases.grant(HOUR)))
    revision = kv.put("{user}:3", 1, ttl=0.001)
    kv.leases.revoke(lease)
    kv.put("{user}:2", 2)
    wait_for(lambda: not kv.exists("{user}:3"))
    ran = place("export", "{user}:", "--revision", str(revision))
    assert ran.out == '{"key": "{user}:1", "value": 1}\n'
    assert "left out records that have expired since: 2" in ran.err


def test_deletions_are_those_in_the_history(tmp_path: Path) -> None:
    store = Store(tmp_path / "data")
    with open_sync(store.target) as kv:
        assert store("deletions").status == 1
        for key in ("a1", "a2", "a3", "a 4", "b"):
            kv.put(key, 1)
        kv.delete("a1")
        kv.compact(kv.put("a5", 1, ttl=0.001))
        wait_for(lambda: not kv.exists("a5"))
        kv.delete("a2")
        kv.delete_range(start="")
        revision = kv.revision()
        kv.put("c", 1)
    single, several = store("deletions", "a").out.splitlines()
    assert single.endswith("  1  a2")
    assert (several.split()[0], several.endswith('  2  "a 4" to a3')) == (str(revision), True)
    assert store("deletions", "a", "--at-least", "2").out.splitlines() == [several]
    none = store("deletions", "a", "--at-least", "3")
    assert (none.status, "backup" in none.err) == (1, False)
    assert "keys in smaller deletions: 3;" in none.err


def test_a_newer_owner_of_a_unique_value_keeps_it(place, tmp_path: Path) -> None:
    def mail_and_login(value: str) -> list[IndexEntry]:
        return [*mail(value), IndexEntry("{user}:login", value, unique=True)]

    kv = place.kv.partition("{user}")
    for number, name in enumerate(("ann", "bob", "cy")):
        kv.put(f"{{user}}:{number}", "old", index_entries=mail_and_login(name))
    place("export", "{user}:", "--output", file := str(tmp_path / "lines"))
    kv.delete_range("{user}:")
    kv.put("{user}:2", "new", index_entries=mail_and_login("ann"))
    for options in (["--check"], []):
        ran = place("import", file, "--keep-existing", *options)
        assert (ran.status, "'{user}:0'" in ran.err, "other keys: 1." in ran.err) == (1, True, True)
    assert content(place) == {"{user}:1": "old", "{user}:2": "new"}


def test_a_catalog_that_exists_counts_as_kept(place, tmp_path: Path) -> None:
    sync.Collection(place.kv, "{user}", indexes={"mail": Index("mail")}).put("1", {"mail": "a"})
    place("export", "--output", file := str(tmp_path / "lines"))
    ran = place("import", file, "--keep-existing")
    assert "imported 0 records\nkeys that exist, and were kept: 2\n" in ran.err


def test_a_key_that_is_written_during_the_import_is_kept(place, monkeypatch, tmp_path) -> None:
    commit, waiting = Atomic.commit, ["{user}:2", "{user}:1"]

    async def overtaken(self: Atomic, **options):
        if waiting and options:  # The check of the permissions has no options.
            place.kv.put(waiting.pop(), "new")
        return await commit(self, **options)

    monkeypatch.setattr(Atomic, "commit", overtaken)
    file = tmp_path / "users.csv"
    file.write_text("key,value\n{user}:1,old\n{user}:2,old\n{user}:3,old\n{user}:3,again\n")
    ran = place("import", str(file), "--keep-existing")
    assert (ran.status, list(content(place).values())) == (0, ["new", "new", "old"])
    assert "imported 1 record\nkeys that exist, and were kept: 3\n" in ran.err
