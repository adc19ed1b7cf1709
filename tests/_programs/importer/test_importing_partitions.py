"""To which partitions `kvorum import` writes, and what it refuses before the first write."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum import KV, IndexEntry
from kvorum._programs.cli.data import transfer
from kvorum._programs.cli_base.store import OpenStore
from kvorum._programs.importer import bulk, procedure
from kvorum.patterns import Cache, Collection, Queue, SessionStore, ShardedCounter, Unique, chunked
from tests.support.command_line import Ran, kvorum

PLAIN = "".join(f'{{"key": "k{number}", "value": {number}}}\n' for number in range(20))


@pytest.fixture(autouse=True)
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[OpenStore]:
    async def create(kv: KV) -> None:
        for name, partitions in (("old", 3), ("same", 3), ("other", 2)):
            await kv.namespaces.create(name, partitions=partitions)

    monkeypatch.chdir(tmp_path)
    with OpenStore("memory:", 10) as opened:
        opened.run(create)
        yield opened


def exported(namespace: str) -> str:
    return kvorum("export", "--namespace", namespace).out


def import_(lines: str, namespace: str, *options: str) -> Ran:
    Path("lines").write_text(lines)
    return kvorum("import", "lines", "--namespace", namespace, *options)


def refusal(lines: str, namespace: str, *options: str) -> str:
    """Return the message of an import that has written nothing."""
    ran = import_(lines, namespace, *options)
    assert (ran.status, exported(namespace)) == (1, "")
    assert "kv." not in ran.err
    return ran.err


def unique(key: str, index: str, **more: str) -> str:
    entries = [{"index": index, "value": "ann", "unique": True}]
    return json.dumps({"key": key, "value": 1, "index_entries": entries, **more}) + "\n"


def test_a_tagged_record_of_22dd3bc_goes_to_the_partition_of_its_key() -> None:
    """That version has named the partition of every record with a unique index entry."""
    old = unique("{acme}:1", "{acme}:mail", partition="1/12")
    for namespace in ("default", "other"):
        assert import_(old, namespace).status == 0
        assert exported(namespace) == unique("{acme}:1", "{acme}:mail")


def test_a_unique_index_without_a_tag_needs_its_partition() -> None:
    assert "have no common hash tag" in refusal(PLAIN + unique("user:1", "mail"), "same")
    bound = unique("user:1", "mail", partition="2/3")  # This is the partition of its hash.
    assert "depends on the partition 2 of 3" in refusal(PLAIN + bound, "other")
    assert import_(bound, "same").status == 0
    assert exported("same") == bound


def test_foreign_keys_need_the_same_number_of_partitions(store: OpenStore) -> None:
    async def fill(kv: KV) -> None:
        for number, partition in enumerate(await kv.partitions()):
            await partition.put(
                "same", number, index_entries=[IndexEntry("mail", "a", unique=True)]
            )
            await partition.put("k1x", number)

    import_(PLAIN, "old")
    store.run(fill, "old")
    lines = exported("old")
    assert (lines.count("\n"), lines.count('"partition"')) == (26, 5)
    assert "--namespace other/NUMBER --foreign" in refusal(lines, "other", "--foreign")
    assert "exists in several partitions" in refusal(lines, "default")
    imported = import_(lines, "same")
    assert (imported.status, "foreign keys: 4" in imported.err) == (0, True)
    assert exported("same") == lines


def test_the_data_of_a_selected_partition_moves_to_another_one(store: OpenStore) -> None:
    def queue(kv: KV) -> Queue[str]:
        return Queue(kv.partition("acme"), "mails")

    def partition_of_acme(namespace: str) -> str:
        shown = kvorum("namespace", "show", namespace, "--key", "acme", "--json")
        return str(json.loads(shown.out)["groups"][0]["name"])

    job = store.run(lambda kv: queue(kv).put("welcome", key="ann"), "old")
    lines, new = exported(partition_of_acme("old")), partition_of_acme("other")
    assert "would be a foreign key in other/1" in refusal(lines + PLAIN, new)
    assert import_(lines, new, "--foreign").status == 0
    assert import_(exported("old"), "default").status == 0
    for namespace in ("other", "default"):
        assert store.run(lambda kv: queue(kv).put("again", key="ann"), namespace) == job


def test_patterns_without_a_hash_tag_are_named(store: OpenStore) -> None:
    async def fill(kv: KV) -> None:
        await Cache(kv, "pages", ttl=600).set("home", 1)
        await chunked.put(kv, "video:1", b"data")
        await Queue(kv, "mails").put(1)
        await SessionStore(kv, ttl=600).create("ann")
        await ShardedCounter(kv, "hits").add(1)
        await Collection(kv, "{user}", indexes={"mail": Unique("mail")}).put("1", {"mail": "a"})

    store.run(fill)
    assert (
        "no hash tag: cache 'pages', chunked 'video:1', queue 'mails', sessions 'session', sharded"
        " counter 'hits'. They"
    ) in import_(exported("default"), "other", "--check").err


def test_both_commands_say_that_a_namespace_evicts(store: OpenStore) -> None:
    store.run(lambda kv: kv.namespaces.create("pages", quota=2**30, evict=True))
    assert "it evicts records" in import_(PLAIN, "pages").err
    assert "only into such a namespace" in kvorum("export", "--namespace", "pages").err


def test_a_file_above_the_memory_limit_is_checked_completely(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(bulk, "HELD_BYTES", 100)
    assert "line 401" in refusal(PLAIN * 20 + "{}", "default")


def test_the_rest_of_a_long_pipe_is_written_as_it_arrives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(procedure, "PIPE_CHECK_SECONDS", 0.0)
    monkeypatch.setattr(transfer, "size_of", lambda _: None)
    assert import_(PLAIN, "other").err.splitlines() == [
        "the pipe has not ended: writing before all records are checked",
        "imported 20 records",
    ]
    assert sorted(exported("other").splitlines()) == sorted(PLAIN.splitlines())
