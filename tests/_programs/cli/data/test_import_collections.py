"""`kvorum import` maintains the indexes that the catalog of a collection has."""

import json
from datetime import datetime
from decimal import Decimal
from pathlib import Path

import pytest

from kvorum import IndexEntry, IndexIncomplete, UniqueViolation
from kvorum._programs.importer import procedure
from kvorum.atomic import Atomic
from kvorum.patterns import Index, Unique
from kvorum.patterns.sync import Collection

NAME, CATALOG = "{a}", "collection:{a}"
MAIL = {"mail": Unique("mail")}
CITY = {"city": Index("city")}
SHOUTED = {"shouted": Index(lambda user: user["mail"].upper() if user.get("city") else None)}


@pytest.fixture
def file(tmp_path: Path) -> str:
    return str(tmp_path / "records")


def load(place, file: str, *mails: str):
    rows = "".join(f"{number},{mail},Rome\n" for number, mail in enumerate(mails, 1))
    Path(file).write_text("key,mail,city\n" + rows)
    return place("import", file, "--prefix", f"{NAME}:")


def collection(place, indexes, **users: str) -> Collection:
    made = Collection(place.kv, NAME, indexes=indexes)
    for key, mail in users.items():
        made.put(key, {"mail": mail, "city": "Rome"})
    return made


def ids(entries) -> list[str]:
    return [entry.key for entry in entries]


def test_rows_of_a_table_get_their_entries_and_are_checked_first(place, file: str) -> None:
    users = collection(place, MAIL | CITY, x="ann")
    for mails, message in ((("bob", "ann"), "in the store"), (("bob", "bob"), "both have")):
        ran = load(place, file, *mails)
        assert (ran.status, message in ran.err, users.get("1")) == (1, True, None)
    for first, second in (("bob", "cy"), ("cy", "bob")):
        assert load(place, file, first, second).status == (first == "cy")
        assert place("import", file, "--prefix", f"{NAME}:", "--replace").status == 0
        assert (users.get_by("mail", first).key, users.get_by("mail", second).key) == ("1", "2")
    assert ids(users.find("city", "Rome")) == ["1", "2", "x"]
    with pytest.raises(UniqueViolation):
        users.put("y", {"mail": "bob"})


def test_cells_get_the_declared_types(place, file: str) -> None:
    types = {"n": int, "zip": str, "paid": bool, "kg": float, "sum": Decimal, "at": datetime}
    orders = collection(place, {one: Unique(one, type=kind) for one, kind in types.items()})
    orders.put("x", {"n": 7})

    def load_rows(rows: str, *options: str):
        Path(file).write_text(f"key;{';'.join(types)}\n{rows}\n")
        return place("import", file, "--prefix", f"{NAME}:", *options)

    for row, message in {
        "1;007;;;;;": "in the store",
        "1;1.000;;;;;": "line 2: the column 'n' has '1.000'",
        "1;;;;;1.250;": "can separate thousands",
        "1;;;;1,5;;": "the type float",
        "1;;;;;;2030-01-31 09:00": "the type time",
    }.items():
        ran = load_rows(row)
        assert (ran.status, message in ran.err, orders.get("1")) == (1, True, None), ran.err
    values = [41, "10115", True, 1.5, "2.5", "2030-01-31T09:00:00+01:00"]
    for options in ((), ("--typed",)):
        ran = load_rows("1; 41.0;10115;TRUE;1.50;2.5;2030-01-31 09:00:00+01\n2;;;;;;", *options)
        assert (ran.status, ran.err.count("warning")) == (0, 1), ran.err
        assert "column 'zip' has text" in ran.err
        assert orders.get_by("n", 41).value == dict(zip(types, values, strict=True))
        assert orders.get("2").value == dict.fromkeys(types) | {"zip": ""}


def test_columns_with_dots_and_empty_cells_follow_the_records(place, file: str) -> None:
    names = ("home.city", "os.name", "age", "nick", "job")
    users = collection(place, {one: Index(one) for one in names})
    users.put("x", {"os.name": "bsd", "age": 7, "nick": "x"})
    Path(file).write_text("key,home.city,home.zip,os.name,No.,age,nick,job\n1,Rome,1,mac,2,,,\n")
    assert place("import", file, "--prefix", f"{NAME}:").status == 0
    flat = {"os.name": "mac", "No.": "2", "age": None, "nick": "", "job": ""}
    assert users.get("1").value == {"home": {"city": "Rome", "zip": "1"}} | flat


def test_an_export_keeps_its_flat_keys_in_an_empty_index(place, file: str) -> None:
    users = collection(place, {"os": Unique("os.name")})
    users.put("1", record := {"os.name": "bsd", "os": {}})
    Path(file).write_text(place("export").out)
    for removed in (["{a}:1"], ["{a}:1", CATALOG]):
        for key in removed:
            place.kv.delete(key)
        assert place("import", file).status == 0
        assert users.get_by("os", "bsd").value == record


def test_list_finds_the_values_of_declared_indexes(place) -> None:
    types = {"n": int, "age": None, "zip": None, "sum": Decimal, "at": datetime}
    indexes = {one: Index(one, type=kind) for one, kind in types.items()}
    indexes |= {"mail": Unique("mail", ignore_case=True), "pair": Index(("mail", "n"))}
    record = {"mail": "Ann", "n": 4, "age": 7, "zip": "1", "sum": 9.5, "at": "2030-01-31T09:00:00Z"}
    collection(place, indexes).put("1", record)

    def listed(index: str, *words: str):
        ran = place("list", "--keys", "--index", f"{NAME}:{index}", *words)
        return ran.status, ran.out.split()

    for index, value in record.items():
        assert listed(index, "--value", str(value)) == (0, [f"{NAME}:1"]), index
    assert listed("mail", "AN") == (0, [f"{NAME}:1"])
    assert listed("n", "--value", "5") == listed("mail", "--value", "5") == (0, [])
    assert listed("n", "--value", "x") == listed("pair", "--value", "Ann") == (1, [])


def test_columns_that_do_not_suit_their_index_get_a_warning(place, file: str) -> None:
    collection(place, MAIL | CITY | {"age": Index("age")}, x="ann")
    Path(file).write_text("key,Mail,city,age\n1,ann,Rome,41\n")
    for options, warnings in ((("--check",), 2), ((), 2), (("--typed", "--replace"), 1)):
        ran = place("import", file, "--prefix", f"{NAME}:", *options)
        assert (ran.status, ran.err.count("warning")) == (0, warnings)
        assert "no row has a value for the field 'mail'" in ran.err
        assert ("the numbers in 'age' are text" in ran.err) == (warnings == 2)


def test_an_export_from_before_an_index_gets_its_entries(place, file: str) -> None:
    collection(place, MAIL, x="ann")
    place("export", "--output", file)
    users = collection(place, MAIL | CITY)
    users.reindex()
    assert "the store keeps its own indexes" in place("import", file).err
    assert ids(users.find("city", "Rome")) == ["x"]


def test_an_index_of_a_function_needs_its_entries_in_the_file(place, file: str) -> None:
    users = collection(place, SHOUTED, x="ann")
    users.put("y", {"mail": "bob"})
    ran = load(place, file, "cy")
    assert (ran.status, "a function computes it" in ran.err, users.get("1")) == (1, True, None)
    place("export", f"{NAME}:", "--output", file, "--force")
    place("export", f"{NAME}:y", "--output", sparse := file + "2")
    place("delete", "--prefix", f"{NAME}:")
    assert "--trust-indexes" in place("import", sparse).err
    assert place("import", sparse, "--trust-indexes").status == 0
    assert place("import", file).status == 0
    assert ids(users.find("shouted", "ANN")) == ["x"]


@pytest.mark.parametrize("is_late", [False, True], ids=["file", "long pipe"])
@pytest.mark.parametrize("has_records", [False, True])
def test_a_catalog_is_imported_only_into_an_empty_collection(
    place, file: str, monkeypatch, has_records: bool, is_late: bool
) -> None:
    collection(place, MAIL | SHOUTED, x="ann")
    lines = place("export", f"{NAME}:").out + place("export", CATALOG).out
    Path(file).write_text(lines)
    place.kv.partition(NAME).delete_range(start="")
    if has_records:
        place.kv.put(f"{NAME}:y", {"mail": "bob"}, index_entries=[])
    if is_late:
        monkeypatch.setattr(procedure, "PIPE_CHECK_SECONDS", 0)
        monkeypatch.setattr("kvorum._programs.cli.data.transfer.size_of", lambda _: None)
    ran, users = place("import", file), collection(place, MAIL | SHOUTED)
    assert (ran.status, "call its reindex" in ran.err) == (0, has_records)
    if has_records:
        with pytest.raises(IndexIncomplete):
            users.get_by("mail", "bob")
    else:
        assert (users.get_by("mail", "ann").key, ids(users.find("shouted", "ANN"))) == ("x", ["x"])


def test_a_catalog_of_version_0_5_does_not_replace_entries_by_a_guess(place, file: str) -> None:
    """It does not say that a field is a time, and the empty index does not show it either."""
    entries = [IndexEntry(f"{NAME}:born", "\0d20000101T000000.000000Z")]
    place.kv.put(f"{NAME}:x", {"born": "2000-01-01T00:00:00Z"}, index_entries=entries)
    place.kv.put(CATALOG, {"indexes": {"born": {"fields": ["born"], "complete": True}}})
    place("export", f"{NAME}:", "--output", file)
    place("delete", "--prefix", f"{NAME}:")
    assert place("import", file).status == 0
    assert json.loads(place("export", f"{NAME}:").out) == json.loads(Path(file).read_text())


@pytest.mark.parametrize("had_catalog", [False, True])
def test_an_index_that_is_added_during_the_import_is_maintained(
    place, file: str, monkeypatch, had_catalog: bool
) -> None:
    if had_catalog:
        collection(place, MAIL).reindex()
    users, commit = collection(place, MAIL | CITY), Atomic.commit
    waiting = [users.reindex]

    async def overtaken(self: Atomic, **options):
        if waiting and options:  # The check of the permissions has no options.
            waiting.pop()()
        return await commit(self, **options)

    monkeypatch.setattr(Atomic, "commit", overtaken)
    assert load(place, file, "ann").status == 0
    assert (waiting, ids(users.find("city", "Rome"))) == ([], ["1"])
