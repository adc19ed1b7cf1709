"""`kvorum export` and `kvorum import` on each kind of store."""

import json
from pathlib import Path

import pytest

from kvorum import open_sync
from kvorum._programs.importer.destination import MAX_LOOKUPS
from kvorum.patterns import Index, Unique
from kvorum.patterns.sync import Collection, Queue
from tests.support.command_line import Store

pytestmark = pytest.mark.slow

INDEXES = {"mail": Unique("mail"), "city": Index("city")}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "lines"


def users(*mails: str, first: int = 0) -> str:
    """Return records with consecutive keys and these values of a unique index."""
    return "".join(
        json.dumps(
            {
                "key": f"{{u}}:{number:02}",
                "value": mail,
                "index_entries": [{"index": "{u}:mail", "value": mail, "unique": True}],
            }
        )
        + "\n"
        for number, mail in enumerate(mails, first)
    )


def test_records_move_to_a_directory_and_back(place, file: Path, tmp_path: Path) -> None:
    Collection(place.kv, "{users}", indexes=INDEXES).put("1", {"mail": "ann", "city": "Rome"})
    job = Queue(place.kv, "{mails}").put("welcome", key="ann")
    for number in range(20):
        place.kv.put(f"k{number}", number)
    directory = Store(tmp_path / "copy")
    assert place("export", "--output", str(file)).status == 0
    original = file.read_text()
    assert directory("import", str(file)).status == 0
    for partition in place.kv.partitions():
        partition.delete_range(start="")

    assert directory("export", "--output", str(file), "--force").status == 0
    assert place("import", str(file)).status == 0
    assert place("export").out == original
    assert Collection(place.kv, "{users}", indexes=INDEXES).get_by("mail", "ann") is not None
    assert Queue(place.kv, "{mails}").put("again", key="ann") == job


def test_a_copy_with_a_prefix_stays_out_of_the_live_indexes(place, file: Path) -> None:
    customers = Collection(place.kv, "{users}", indexes=INDEXES)
    customers.put("1", {"mail": "ann", "city": "Rome"})
    queue = Queue(place.kv, "{mails}")
    job = queue.put("welcome", key="ann")
    place("export", "--output", str(file))
    assert "index names got the prefix" in place("import", str(file), "--prefix", "old:").err
    assert [one.key for one in customers.find("city", "Rome")] == ["1"]
    assert [one.key for one in place.kv.list(index="old:{users}:city")] == ["old:{users}:1"]
    queue.delete(job)
    assert queue.put("again", key="ann") != job

    file.write_text(users("bob"))
    assert place("import", str(file), "--prefix", "new:", "--keep-indexes").status == 0
    assert [one.key for one in place.kv.list(index="{u}:mail")] == ["new:{u}:00"]


@pytest.mark.parametrize("others", [1, MAX_LOOKUPS])
def test_a_unique_value_that_is_taken_stops_the_import_before_it_writes(
    place, file: Path, others: int
) -> None:
    file.write_text(users("m", first=99))
    place("import", str(file))
    free = [f"n{number}" for number in range(others)]
    for last, message in (("m", "belongs to '{u}:99' in the store"), ("n0", "both have the value")):
        file.write_text(users(*free, last))
        ran = place("import", str(file))
        assert (ran.status, message in ran.err) == (1, True)
        assert place("export").out == users("m", first=99)


def test_replaced_records_can_exchange_their_unique_values(place, file: Path) -> None:
    filling = "".join(f'{{"key": "k{number}", "value": 1}}\n' for number in range(600))
    for first, last in ("ab", "ba"):
        file.write_text(users(first) + filling + users(last, first=1))
        assert place("import", str(file), "--replace").err == "imported 602 records\n"
        assert place("export", "{u}").out == users(first, last)


def test_a_check_counts_the_keys_that_would_be_replaced(place, file: Path) -> None:
    place.kv.put("b", "old")
    file.write_text("key,value\na,1\nb,2\nc,3\n")
    assert place("import", str(file), "--check").status == 1
    ran = place("import", str(file), "--check", "--replace")
    assert ran.err.startswith("nothing was written; records: 3, with a key that exists: 1\n")
    assert (ran.status, place("export").out) == (0, '{"key": "b", "value": "old"}\n')


def test_an_export_names_the_namespaces_that_it_leaves_out(tmp_path: Path) -> None:
    store = Store(tmp_path / "data")
    with open_sync(store.target) as kv:
        kv.namespaces.create("billing")
    assert "other namespaces were left out: billing." in store("export").err
    assert store("export", "--namespace", "default").err == "exported 0 records\n"
