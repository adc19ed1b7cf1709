"""The page "Changes" without a browser: the size of its answers, secrets and gaps."""

import re

import httpx
import pytest

from kvorum import KV, limits
from kvorum._programs.console.pages import changes
from kvorum.patterns import SessionStore


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """The answers must not depend on the speed of the machine."""
    monkeypatch.setattr(changes, "READ_SECONDS", 60)
    monkeypatch.setattr(changes, "STORE_SECONDS", 60)


async def following(web: httpx.AsyncClient, since: int, backlog: int = 0) -> tuple[int, str]:
    """The revision at which the browser continues, and the rows."""
    answer = await web.get("/changes/following", params={"since": since, "backlog": backlog})
    return int(re.search(r'data-revision="(\d+)"', answer.text)[1]), answer.text


async def test_a_backlog_arrives_in_batches_and_a_flood_is_skipped(
    web: httpx.AsyncClient, memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "BATCH_CHANGES", 2)
    monkeypatch.setattr(changes, "MAX_ROWS", 3)
    for number in range(1, 31):
        await memory.put(f"k{number}", number)
    await memory.delete_range("k")
    for since, keys in ((26, ["k28", "k27"]), (28, ["k30", "k29"]), (30, ["k9", "k8", "k7"])):
        revision, rows = await following(web, since)
        assert (revision, re.findall(r'key=(\w+)"', rows)) == (min(since + 2, 31), keys)
        assert "missed" not in rows
    assert (await following(web, 0))[0] == 2
    revision, rows = await following(web, 0, changes.MAX_BACKLOG)
    assert (revision, "skips from revision 2 to 31" in rows) == (31, True)
    assert "<tr>" not in (await following(web, revision))[1]


@pytest.mark.slow
async def test_after_a_large_value_only_keys_are_loaded(web: httpx.AsyncClient, memory: KV) -> None:
    for number in range(3):
        await memory.put(f"k{number}", b"x" * limits.MAX_VALUE_BYTES, type="bytes")
    revision, rows = await following(web, 0)
    assert (revision, rows.count("<tr>"), rows.count("(not loaded)")) == (3, 3, 2)
    assert len(rows) < 5_000


async def test_sessions_and_tokens_are_not_shown(web: httpx.AsyncClient, memory: KV) -> None:
    cookie = "q8x2m4k7w1z9c5v3b6n0a2s4d6f8g1h3"
    await SessionStore(memory, ttl=60, name="login").create(data={"cart": "private"})
    await memory.put(f"cache::1:django.contrib.sessions.cache{cookie}", "private")
    await memory.put("reset-token:ann", "private")
    _, rows = await following(web, 0)
    assert "(hidden, because " in rows
    assert "private" not in rows
    assert cookie not in rows


async def test_missed_changes_are_reported(web: httpx.AsyncClient, memory: KV) -> None:
    for number in range(4):
        newest = await memory.put("k", number)
    await memory.compact(newest)
    for since, cause in ((1, "no longer has all changes after revision 1"), (99, "gone back")):
        revision, rows = await following(web, since)
        assert (revision, "Changes were missed" in rows, cause in rows) == (newest, True, True)
