"""Lists, searches and scans equal those of a plain model, while other callers write."""

import random
from typing import Any

import pytest

from kvorum import KV, Compacted, ResultTooLarge
from kvorum.limits import MIB
from kvorum.patterns import Collection, Index
from kvorum_node.machine import moved_records
from tests.support.client.round_trips import counting
from tests.support.seeds import seeds


def players_in(kv: KV, name: str = "players") -> Collection[Any]:
    return Collection(kv, name, indexes={"score": Index("scores", type=int)})


@seeds(40, quick=4)
@pytest.mark.parametrize("partitions", [1, 3])
async def test_a_scan_has_each_record_once_that_always_matches(
    memory: KV, seed: int, partitions: int
) -> None:
    chance = random.Random(seed)
    await memory.namespaces.create("game", partitions=partitions)
    players, model = players_in(kv := memory.namespace("game"), "{players}"), dict[str, Any]()
    reverse, versions = bool(seed % 2), list[tuple[str, Any]]()

    def matching() -> list[str]:
        scores = {key: [n for n in one["scores"] if 2 <= n < 18] for key, one in model.items()}
        first = max if reverse else min
        places = [(first(some), key) for key, some in scores.items() if some]
        return [key for _, key in sorted(places, reverse=reverse)]

    async def write(key: str) -> None:
        if chance.random() < 0.1:
            model.pop(key, None)
            await players.delete(key)
            return
        size = 3 * MIB if chance.random() < 0.04 else 1
        model[key] = {"scores": chance.sample(range(20), chance.choice([1, 1, 2])), "x": "x" * size}
        versions.append((key, model[key]))
        await players.put(key, model[key])
        await kv.put(f"{players.key(key)}:photo", 0)

    for number in range(30):
        await write(str(number))
    search: dict[str, Any] = {"start": 2, "end": 18, "reverse": reverse}
    always, seen = set(matching()), list[str]()
    async for entry in players.scan("score", **search, page_size=chance.choice([1, 4, 7])):
        assert (entry.key, entry.value) in versions
        assert any(2 <= score < 18 for score in entry.value["scores"])
        seen.append(entry.key)
        for key in (entry.key, str(chance.randrange(35))):
            await write(key)
            always &= set(matching())
    assert len(seen) == len(set(seen))
    assert always <= set(seen)

    assert [one.key for one in await players.find("score", **search)] == matching()
    assert [one.key for one in await players.find("score", **search, limit=9)] == matching()[:9]
    page = await players.list(limit=9)
    rest = await players.list(limit=99, cursor=page.cursor)
    assert (len(page), [(one.key, one.value) for one in (*page, *rest)]) == (
        9,
        sorted(model.items()),
    )


async def test_lists_of_large_records_are_whole(memory: KV) -> None:
    players = players_in(memory)
    await players.put_many({n: {"scores": n, "x": "x" * 3 * MIB} for n in range(4)})
    await memory.put("players:0:photo", 0)
    for limit in (3, None):
        for page in (await players.list(limit=limit), await players.find("score", limit=limit)):
            assert [one.key for one in page] == [*"0123"][:limit]


async def test_only_a_record_that_the_scan_would_miss_costs_a_call(memory: KV) -> None:
    players, seen = players_in(memory), list[str]()
    await players.put_many({n: {"scores": n} for n in range(6)})
    with counting(memory) as trips:
        async for entry in players.scan("score", page_size=2):
            seen.append(entry.key)
            await players.put(f"copy of {entry.key}", {"scores": -1})
            await players.put(entry.key, {"scores": -1})
            if entry.key == "0":
                await players.put(5, {"scores": 0})
    assert "".join(seen) == "015234"
    assert [one for one in trips.requests if one != "txn"] == ["list", "list", "get", "list"]


async def test_a_scan_raises_if_it_cannot_know_what_has_moved(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    await (players := players_in(memory)).put_many({n: {"scores": n} for n in range(3)})
    scans = [players.scan("score", page_size=1) for _ in range(2)]
    for scan in scans:
        await anext(scan)
    revision = await players.put(2, {"scores": -1})
    monkeypatch.setattr(moved_records, "_MAX_BYTES", 1)
    with pytest.raises(ResultTooLarge, match="scan without an index"):
        await anext(scans[0])
    await memory.compact(revision)
    with pytest.raises(Compacted):
        await anext(scans[1])
