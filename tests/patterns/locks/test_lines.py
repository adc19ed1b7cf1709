"""Listing locks, semaphores and elections."""

import asyncio

import pytest

import kvorum
from kvorum import KV, InvalidArgument, limits
from kvorum.patterns import Election, Lock, NamedLine, Semaphore, lines, list_lines, read_line, sync
from tests.support.client.round_trips import counting
from tests.support.eventually import cancel

CALLER = {"owner": "old", "token": "0"}


def owners(line: NamedLine) -> tuple[list[str], list[str]]:
    return [one.owner for one in line.holders], [one.owner for one in line.waiting]


async def test_a_line_has_its_holders_and_then_the_waiting_callers(memory: KV) -> None:
    kv = memory
    async with (
        Lock(kv, "a:1%", owner="x"),
        Semaphore(kv, "b", permits=2, owner="p"),
        Semaphore(kv, "b", permits=2, owner="q"),
    ):
        waiting = asyncio.create_task(Semaphore(kv, "b", permits=2, owner="r").acquire())
        await kv.put("election:c:9", CALLER)  # It has died before its term.
        while len(await kv.list("semaphore:")) < 3:  # noqa: ASYNC110 - the store has no event
            await asyncio.sleep(0)
        (lock,) = (await list_lines(kv, prefix="a:")).lines
        assert (lock.name, owners(lock)) == ("a:1%", (["x"], []))
        (semaphore,) = (await list_lines(kv, "semaphore")).lines
        assert (semaphore.permits, owners(semaphore)) == (2, (["p", "q"], ["r"]))
        assert owners(await read_line(kv, "election", "c")) == ([], ["old"])
        await cancel(waiting)
    async for term in Election(kv, "d", candidate="web-1"):
        async with term:
            assert owners(await read_line(kv, "election", "d")) == (["web-1"], [])
        break
    assert await read_line(kv, "lock", "a:1%") is None


def test_a_semaphore_of_an_older_version_has_no_number_of_permits() -> None:
    with kvorum.open_sync("memory:") as kv:
        kv.put("semaphore:a:ff", CALLER)
        assert [line.permits for line in sync.list_lines(kv, "semaphore").lines] == [None]


@pytest.mark.parametrize("limit", [1, 2, 100])
async def test_pages_have_each_name_once_and_leave_out_the_keys_of_the_program(
    memory: KV, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    monkeypatch.setattr(lines, "_PAGE_RECORDS", 3)
    callers = {"a0": 1, "a": 7, "a;": 2, "b": 1, "\udcff": 4}
    for name, count in callers.items():
        for number in range(count):
            await memory.put(f"lock:{name}:{number}", CALLER)
    for key in ("lock:", "lock::", "lock:a", "lock:a:x", "lock:%:1", "lock:c:1", "lock;"):
        await memory.put(key, b"\xff" if key.endswith("x") else b"1", type="bytes")
    for letter in "xyz":
        await memory.put("lock:".ljust(limits.MAX_KEY_BYTES, letter), 1)
    found, cursor = [], None
    while True:
        page = await list_lines(memory, limit=limit, cursor=cursor)
        assert len(page.lines) <= limit
        found += [(line.name, len(line.holders + line.waiting)) for line in page.lines]
        if (cursor := page.cursor) is None:
            break
    assert found == list(callers.items())


async def test_a_call_skips_a_long_prefix_and_reads_a_limited_number_of_pages(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lines, "_PAGE_RECORDS", 2)
    writes = memory.atomic().put("lock:b:1", CALLER)
    for number in range(40):
        writes.put(f"lock:a:{number}", 1).put(f"lock:c{number}", 1)
    await writes.commit()
    await memory.put("lock:d:1", CALLER)
    for whole in await list_lines(memory), await list_lines(memory, limit=2):
        assert [line.name for line in whole.lines] == ["b", "d"]
    with counting(memory) as trips:
        page = await list_lines(memory, limit=kvorum.UpTo(100))
    assert [line.name for line in page.lines] == ["b"]
    assert page.cursor is not None
    assert trips.count <= 20


@pytest.mark.parametrize("wrong", [{"kind": "queue"}, {"cursor": "x"}, {"limit": 0}])
async def test_wrong_arguments_are_named(memory: KV, wrong: dict[str, object]) -> None:
    with pytest.raises(InvalidArgument, match=next(iter(wrong))):
        await list_lines(memory, **wrong)
