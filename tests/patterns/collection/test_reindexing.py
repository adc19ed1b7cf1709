"""Adding indexes to existing records: an index is used only when it is complete, and values
stay."""

import asyncio
from datetime import timedelta
from typing import Any
from unittest.mock import patch

import pytest

import kvorum
from kvorum import KV, Conflict, DeadlineExceeded, DecodeError, IndexEntry, IndexIncomplete
from kvorum.patterns import Collection, Difference, Index, Reindexed, Unique, UniqueConflict
from kvorum.patterns.collection import reindexing as module
from kvorum.patterns.collection.records import Records
from tests.support.client.round_trips import RoundTrips, counting
from tests.support.eventually import eventually

OLD = {"email": Unique("email")}
NEW = {"email": Unique("email"), "name": Unique("name"), "city": Index("city")}


class Crash(Exception):
    """Simulates the end of the program."""


def old(kv: KV) -> Collection[Any]:
    return Collection(kv, "user", indexes=OLD)


def new(kv: KV) -> Collection[Any]:
    return Collection(kv, "user", indexes=NEW)


def user(number: int, **fields: object) -> dict[str, object]:
    named = {"email": f"{number}@x", "name": f"n{number}", "city": f"c{number % 3}"}
    return {**named, **fields}


async def fill(users: Collection[Any], count: int) -> None:
    await asyncio.gather(*(users.create(f"{number:04}", user(number)) for number in range(count)))


async def add_name_entry(kv: KV, id: str, name: str) -> None:
    """Version 0.12.0 has written such entries before the catalog had the index."""
    entry = await kv.get(f"user:{id}")
    entries = [*entry.index_entries, IndexEntry("user:name", name, unique=True)]
    await kv.put(entry.key, entry.value, keep_ttl=True, index_entries=entries)


async def differences(users: Collection[Any]) -> list[Difference]:
    return [found async for found in users.verify()]


async def is_complete(users: Collection[Any], index: str) -> bool:
    try:
        await users.find(index)
    except IndexIncomplete:
        return False
    return True


async def test_a_new_index_cannot_be_used_before_it_is_complete(kv: KV) -> None:
    await fill(old(kv), 5)
    users = new(kv)
    assert await is_complete(users, "email")
    for index in ("name", "city"):
        assert not await is_complete(users, index)
    with pytest.raises(IndexIncomplete) as raised:
        await users.get_by("name", "n1")
    assert raised.value.metadata == {"collection": "user", "index": "name"}
    with pytest.raises(IndexIncomplete):
        await users.count("city")
    with pytest.raises(IndexIncomplete):
        await anext(users.scan("city"))
    assert len(await differences(users)) == 5
    assert await users.reindex() == Reindexed(seen=5, total=5, changed=5, conflicts=())
    assert [entry.key for entry in await users.find("city", "c1")] == ["0001", "0004"]
    assert await differences(users) == []
    assert await is_complete(new(kv), "name")


async def test_nothing_but_the_index_entries_is_changed(kv: KV) -> None:
    users = new(kv)
    strange = b'{ "email":"e", "name" : "a", "\xc3\xa4": 1.50 }'  # no encoder writes these spaces
    mine = IndexEntry("mine", "x")
    await kv.put(
        users.key("1"), strange, ttl=timedelta(hours=1), metadata=b"m", index_entries=[mine],
        type="bytes",
    )  # fmt: skip
    before = await kv.get(users.key("1"), type="bytes")
    assert (await users.reindex()).changed == 1
    after = await kv.get(users.key("1"), type="bytes")
    assert before is not None
    assert after is not None
    assert after.value == strange
    assert (after.metadata, after.expires_at) == (b"m", before.expires_at)
    assert after.created_revision == before.created_revision
    assert mine in after.index_entries
    assert await users.count("name", "a") == 1


async def test_records_from_before_the_collection_need_a_reindex(kv: KV) -> None:
    await kv.put("user:1", user(1))
    for index in NEW:
        assert not await is_complete(new(kv), index)
    await Collection(kv, "user", indexes={"city": NEW["city"]}).create("2", user(2))
    assert not await is_complete(new(kv), "city")
    assert (await new(kv).reindex()).changed == 2
    assert await is_complete(new(kv), "city")


async def test_reindex_works_if_counting_takes_too_long(kv: KV) -> None:
    await fill(old(kv), 3)
    with patch.object(Records, "count", side_effect=DeadlineExceeded("too many")):
        assert await new(kv).reindex() == Reindexed(seen=3, total=None, changed=3, conflicts=())


@pytest.mark.usefixtures("small_pages")
async def test_each_list_between_longer_keys_gets_the_whole_timeout(kv: KV) -> None:
    await fill(new(kv), 2)
    for number in range(12):
        await kv.put(f"user:0000:{number}", 1)
    read, timeouts = kv.list, set()

    async def slow(*arguments: Any, **options: Any) -> Any:
        timeouts.add(options["timeout"])
        await asyncio.sleep(0.02)
        return await read(*arguments, **options)

    with patch.object(kv, "list", slow):
        await new(kv).reindex(timeout=60)
    assert timeouts == {60}


async def test_correct_records_are_not_written(kv: KV) -> None:
    users = new(kv)
    await fill(users, 5)
    revisions = [entry.revision async for entry in users.scan()]
    assert await users.reindex() == Reindexed(5, 5, 0, ())
    assert [entry.revision async for entry in users.scan()] == revisions


async def test_entries_are_deleted_only_after_their_index_was_dropped(kv: KV) -> None:
    await fill(new(kv), 3)
    users = old(kv)
    assert (await users.reindex()).changed == 0
    assert await new(kv).count("city") == 3
    assert [await users.drop_index("city") for _ in range(2)] == [True, False]
    assert (await users.reindex()).changed == 3
    assert len(await kv.list(index="user:city")) == 0
    assert not await is_complete(new(kv), "city")


async def test_conflicts_are_reported_and_other_records_are_indexed(kv: KV) -> None:
    users = old(kv)
    for number in range(4):
        await users.create(str(number), user(number, name="same" if number % 2 else f"{number}"))
    users = new(kv)
    found = await users.reindex()
    assert found.conflicts == (UniqueConflict(index="name", value="same", id="3", owner="1"),)
    assert (found.seen, found.changed) == (4, 4)
    assert not await is_complete(users, "name")
    assert [entry.key for entry in await users.find("city", "c0")] == ["0", "3"]
    [difference] = await differences(users)
    assert (difference.id, difference.surplus) == ("3", ())
    assert difference.missing == (IndexEntry("name", "same", unique=True),)
    await users.update("3", {"name": "other"})
    assert await users.reindex() == Reindexed(4, 4, 0, ())
    assert await is_complete(users, "name")


async def test_a_record_can_have_several_conflicts(kv: KV) -> None:
    indexes = {"a": Unique("a"), "b": Unique("b"), "c": Index("c")}
    things = Collection(kv, "thing", indexes=indexes)
    for number in range(3):
        await kv.put(things.key(str(number)), {"a": 1, "b": number // 2, "c": 5}, index_entries=[])
    found = await things.reindex()
    assert sorted(one.index for one in found.conflicts) == ["a", "a", "b"]
    assert len({(one.index, one.id) for one in found.conflicts}) == 3
    [owner] = {one.owner for one in found.conflicts if one.index == "a"}
    assert [entry.key for entry in await kv.list(index="thing:a")] == [things.key(owner)]
    assert await things.count("c", 5) == 3


@pytest.mark.parametrize("page_records", [1, 256])
async def test_the_oldest_record_keeps_a_unique_value(kv: KV, page_records: int) -> None:
    for number in (5, 3, 7):
        await old(kv).create(str(number), user(number, name="ann"))
    users = new(kv)
    await old(kv).create("4", user(4, name="ann"), ttl=3600)
    await add_name_entry(kv, "4", "ann")
    newcomer = await users.get("4")
    for _ in range(2):
        with patch.object(module, "PAGE_RECORDS", page_records):
            found = await users.reindex()
        assert found.conflicts == tuple(UniqueConflict("name", "ann", one, "5") for one in "374")
        assert [entry.key for entry in await kv.list(index="user:name")] == ["user:5"]
        await users.update("5", {"city": "Rome"})
    after = await users.get_by("email", "4@x")
    assert (after.value, after.expires_at) == (newcomer.value, newcomer.expires_at)


@pytest.fixture
def small_pages() -> Any:
    with patch.object(module, "PAGE_RECORDS", 10):
        yield


@pytest.mark.usefixtures("small_pages")
async def test_progress_is_reported(kv: KV) -> None:
    await fill(old(kv), 25)
    told: list[Reindexed] = []

    async def tell(progress: Reindexed) -> None:
        told.append(progress)

    await new(kv).reindex(progress=tell)
    assert [(one.seen, one.total, one.changed) for one in told] == [
        (10, 25, 10),
        (20, 25, 20),
        (25, 25, 25),
    ]


async def crash_after(users: Collection[Any], pages: int) -> None:
    """Reindex this number of pages, and then crash."""
    told = 0

    async def crash(progress: Reindexed) -> None:
        nonlocal told
        told += 1
        if told == pages:
            raise Crash

    with pytest.raises(Crash):
        await users.reindex(progress=crash)


@pytest.mark.usefixtures("small_pages")
async def test_an_interrupted_run_is_continued(kv: KV) -> None:
    await fill(old(kv), 45)
    await crash_after(new(kv), 3)
    assert not await is_complete(new(kv), "city")
    told: list[int] = []

    async def tell(progress: Reindexed) -> None:
        told.append(progress.seen)

    users = new(kv)
    assert (await users.reindex(progress=tell)).changed == 45
    assert told == [40, 45]
    assert await differences(users) == []
    assert await is_complete(users, "city")


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("is_solved", [False, True])
async def test_conflicts_are_stored_until_they_are_solved(kv: KV, is_solved: bool) -> None:
    users = old(kv)
    for number in range(25):
        await users.create(f"{number:02}", user(number, name="same" if number < 2 else str(number)))
    await crash_after(new(kv), 1)
    if is_solved:
        await users.delete("00")
    expected = () if is_solved else (UniqueConflict("name", "same", "01", "00"),)
    assert (await new(kv).reindex()).conflicts == expected
    assert await is_complete(new(kv), "name") == is_solved
    assert await is_complete(new(kv), "city")
    assert len(await kv.list("collection:user:")) == len(expected)
    with pytest.raises(kvorum.UniqueViolation if is_solved else IndexIncomplete):
        await new(kv).create("99", user(99, name="same"))


@pytest.mark.usefixtures("small_pages")
async def test_a_crash_cannot_hide_that_an_entry_was_moved(kv: KV) -> None:
    """The younger record is in a page that the next run does not read again."""
    await fill(old(kv), 25)
    await old(kv).create("-", user(99, name="n15"))
    await add_name_entry(kv, "-", "n15")
    await crash_after(new(kv), 1)
    save = module.Reindexing._save

    async def crash(self: Any, version: Any) -> Any:
        if self._seen > 10:
            raise Crash
        return await save(self, version)

    with patch.object(module.Reindexing, "_save", crash), pytest.raises(Crash):
        await new(kv).reindex()
    assert (await new(kv).reindex()).conflicts == (UniqueConflict("name", "n15", "-", "0015"),)


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("how", ["restart", "definition"])
async def test_a_run_can_start_from_the_beginning(kv: KV, how: str) -> None:
    await fill(old(kv), 25)
    await crash_after(new(kv), 1)
    more = NEW if how == "restart" else {**NEW, "both": Index(("city", "name"))}
    users: Collection[Any] = Collection(kv, "user", indexes=more)
    told: list[int] = []

    async def tell(progress: Reindexed) -> None:
        told.append(progress.seen)

    await users.reindex(progress=tell, restart=how == "restart")
    assert told == [10, 20, 25]
    assert await differences(users) == []


@pytest.mark.usefixtures("small_pages")
async def test_the_later_of_two_runs_continues(kv: KV) -> None:
    await fill(old(kv), 25)

    async def overtake(progress: Reindexed) -> None:
        await new(kv).reindex()

    with pytest.raises(Conflict, match="another one has begun"):
        await new(kv).reindex(progress=overtake)
    assert await is_complete(new(kv), "city")
    assert await differences(new(kv)) == []


@pytest.mark.usefixtures("small_pages")
async def test_a_running_program_maintains_an_index_from_the_start_of_a_run(
    kv: KV, round_trips: RoundTrips
) -> None:
    """Its writes are behind the cursor. Only the first and the last one see a new catalog."""
    running, costs = old(kv), []
    await fill(running, 45)

    async def write(progress: Reindexed) -> None:
        round_trips.reset()
        await running.put("0000", user(0, city=f"at {progress.seen}"))
        costs.append(round_trips.count)

    await new(kv).reindex(progress=write)
    assert costs == [4, 2, 2, 2, 4]  # It also looks up its value in the new unique index.
    assert await new(kv).count("city", "at 45") == 1


@pytest.mark.usefixtures("small_pages")
async def test_a_write_that_cannot_compute_a_new_index_ends_the_run(kv: KV) -> None:
    await fill(old(kv), 25)
    users = Collection[Any](kv, "user", indexes=OLD | {"size": Index(len)})

    async def roll_back(progress: Reindexed) -> None:
        await old(kv).put("0000", user(0))

    with pytest.raises(Conflict, match="cannot compute a new index"):
        await users.reindex(progress=roll_back)
    assert not await is_complete(users, "size")
    assert await users.reindex() == Reindexed(seen=25, total=25, changed=16, conflicts=())


async def test_an_index_can_become_unique(kv: KV) -> None:
    unique = {**NEW, "city": Unique("city")}
    await fill(new(kv), 3)
    users: Collection[Any] = Collection(kv, "user", indexes=unique)
    assert not await is_complete(users, "city")
    assert (await users.reindex()).changed == 3
    with pytest.raises(kvorum.UniqueViolation):
        await users.create("9", {"city": "c1"})


async def test_writers_can_continue_during_a_run(kv: KV) -> None:
    """Programs with the new definition write during `reindex`. None of their writes is lost."""
    await fill(old(kv), 300)
    users = Collection[Any](kv, "user", indexes=OLD | {"city": NEW["city"]})
    done = False
    written = 0

    async def write(first: int) -> None:
        nonlocal written
        while not done:
            for number in range(first, 300, 40):
                await users.update(f"{number:04}", {"city": f"w{written}"})
                written += 1

    writers = [asyncio.create_task(write(number)) for number in range(4)]
    try:
        await users.reindex()
        before = written
        await eventually(lambda: written >= before + 8)
    finally:
        done = True
        await asyncio.gather(*writers)
    assert await differences(users) == []
    cities = {entry.key: entry.value["city"] async for entry in users.scan()}
    assert {entry.key: entry.index_value async for entry in users.scan("city")} == cities
    assert sum(city.startswith("w") for city in cities.values()) == 32


@pytest.mark.parametrize("count", [1, 3], ids=["alone", "in a group"])
@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_write_during_reindexing_is_not_reverted(
    memory: KV, count: int, is_deleted: bool
) -> None:
    await fill(writer := old(memory), count)
    compute, late_ids = module.Reindexing._compute, ["0000"]

    async def late(*arguments: Any) -> Any:
        if late_ids:
            one = late_ids.pop()
            await (writer.delete(one) if is_deleted else writer.update(one, {"city": "newer"}))
        return await compute(*arguments)

    with patch.object(module.Reindexing, "_compute", late):
        await new(memory).reindex()
    cities = [entry.value["city"] for entry in await new(memory).find("city")]
    assert cities == ["c1", "c2"][: count - 1] + ["newer"] * (not is_deleted)


async def test_a_page_is_written_in_one_transaction(memory: KV) -> None:
    await old(memory).put_many((number, user(number)) for number in range(300))
    with counting(memory) as trips:
        assert (await new(memory).reindex()).changed == 300
    assert trips.requests.count("txn") == 5  # the beginning, two pages, the progress, the end
    assert await differences(new(memory)) == []


async def test_an_invalid_record_ends_the_run_and_is_named(kv: KV) -> None:
    users = new(kv)
    await users.create("1", user(1))
    await kv.put(users.key("2"), "no json", type="text", index_entries=[])
    with pytest.raises(DecodeError) as raised:
        await users.reindex()
    assert raised.value.key == users.key("2")
    strict = Collection[Any](kv, "strict", indexes={"n": Index(lambda one: one["n"])})
    await kv.put(strict.key("a:b"), {}, index_entries=[])
    with pytest.raises(KeyError) as missing:
        await strict.reindex()
    assert missing.value.__notes__ == ["the record is strict 'a:b'"]


async def test_a_conflict_permits_no_write_after_its_index_was_dropped(memory: KV) -> None:
    await Collection(memory, "user").put_many({n: {"mail": "a"} for n in (1, 2)})
    users = Collection[Any](memory, "user", indexes={"mail": Unique("mail")})
    [conflict] = (await users.reindex()).conflicts
    await Collection(memory, "user").drop_index("mail")
    with pytest.raises(IndexIncomplete):
        await users.put(conflict.id, {"mail": "a"})
