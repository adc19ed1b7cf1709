"""`kvorum export` followed by `kvorum import` reproduces any records, with any partitions."""

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvorum import KV, IndexEntry, codecs, limits
from kvorum._programs.cli_base.store import OpenStore
from kvorum._programs.json_lines import records
from kvorum._programs.json_lines.records import Record
from tests.support.command_line import kvorum

FIELD_NAMES = st.sampled_from(["key", "value", "flags", "entries", "kvs", "expiration", "header"])
DOCUMENTS = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(FIELD_NAMES | st.text(), inner),
    max_leaves=4,
).map(lambda value: json.dumps(value, ensure_ascii=False, separators=(",", ":")))
VALUES = st.binary() | st.one_of(
    DOCUMENTS,
    DOCUMENTS.map(json.dumps),  # strings that contain JSON
    st.text(),
    st.sampled_from(["3.10", "[-0,1E5]", '"\\ud800"', '{"a":1,"a":2}', "9" * 5000]),
).map(str.encode)
KEYS = st.binary(min_size=1).map(codecs.decode_key) | st.text(min_size=1)
INDEX_ENTRIES = st.builds(IndexEntry, st.text(min_size=1, max_size=9), KEYS, st.booleans())
RECORDS = st.builds(
    Record,
    KEYS,
    VALUES,
    st.none() | st.integers(3_600_000, limits.MAX_TTL_MS).map(lambda ms: ms / 1000),
    st.binary(),
    st.lists(INDEX_ENTRIES, max_size=2, unique_by=lambda one: one.index).map(tuple),
)


PARTITIONS = st.sampled_from([0, 0, 2, 3])


def with_hash_tag(record: Record) -> Record:
    """In a partitioned namespace, a unique index needs the hash tag of its keys."""
    if not any(one.unique for one in record.index_entries):
        return record
    entries = tuple(replace(one, index="{t}" + one.index) for one in record.index_entries)
    return replace(record, key="{t}" + record.key, index_entries=entries)


def has_no_unique_violation(stored: Sequence[Record]) -> bool:
    entries = [one for record in stored for one in record.index_entries if one.unique]
    return len(entries) == len(set(entries))


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("round_trip") / "export.jsonl"


async def write_all(kv: KV, stored: Sequence[Record]) -> None:
    for one in stored:
        await kv.put(
            one.key,
            one.value,
            ttl=one.ttl,
            metadata=one.metadata,
            index_entries=one.index_entries,
            type="bytes",
        )


def read_all(store: OpenStore, namespace: str) -> list[Record]:
    """Return the records with the TTLs that they were written with."""
    page = store.run(lambda kv: kv.list(type="bytes"), namespace)
    return [records.of_entry(entry, entry.updated_at) for entry in page]


@pytest.mark.slow
@settings(max_examples=60)
@given(st.lists(RECORDS, max_size=8).filter(has_no_unique_violation), PARTITIONS, PARTITIONS)
@example([Record("a", b'"hello"'), Record("b", b'"{\\"x\\": 1}"')], 0, 0)
@example([Record("a", b'"[1]"'), Record("b", b'"%s"' % (b"x" * 70_000)), Record("c", b"5")], 0, 0)
@example([Record("k\udcff", b'{"price":3.10}')], 2, 3)
@example([Record(f"{depth}", b"[" * depth + b"]" * depth) for depth in (100, 101, 400, 900)], 0, 0)
@example([Record("a", b"1", limits.MAX_TTL_MS / 1000)], 0, 0)
def test_any_records_are_reproduced(file: Path, stored: list[Record], old: int, new: int) -> None:
    if old or new:
        stored = list(map(with_hash_tag, stored))
    with OpenStore("memory:", limits.DEFAULT_TIMEOUT_SECONDS) as store:
        store.run(lambda kv: kv.namespaces.create("old", partitions=old))
        store.run(lambda kv: kv.namespaces.create("new", partitions=new))
        store.run(lambda kv: write_all(kv, stored), "old")
        original = read_all(store, "old")
        file.write_bytes(kvorum("export", "--namespace", "old").out_bytes)
        assert kvorum("import", str(file), "--namespace", "new").status == 0
        copy = read_all(store, "new")
    for before, after in zip(original, copy, strict=True):
        assert after == Record(
            before.key, before.value, after.ttl, before.metadata, before.index_entries
        )
        # The export has the remaining TTL. No test runs for longer than its timeout.
        assert after.ttl == before.ttl or (after.ttl or 0) == pytest.approx(before.ttl, abs=120)


def test_a_deeply_nested_value_of_an_earlier_export_is_imported(file: Path) -> None:
    """Version 0.1.0 wrote such values as JSON, not as text."""
    nested = "[" * 700 + "]" * 700
    file.write_text(f'{{"key": "a", "value": {nested}}}\n')
    assert json.loads(kvorum("import", str(file), "--dry-run").out)["text"] == nested
