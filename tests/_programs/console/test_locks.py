"""The page "Locks", without a browser."""

import re
from html import unescape

import httpx
import pytest

from kvorum import KV
from kvorum._programs.console.pages import locks
from kvorum.patterns import Lock
from tests.support.web.consoles import web_client


async def test_links_lead_to_all_names_and_to_their_callers(
    site: httpx.AsyncClient, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(locks, "LINES", 1)
    for name in ("a", "b1", "b\udcff"):
        await kv.partition(name).put(f"semaphore:{name}:1", {"owner": f"of {name!a}", "token": ""})

    async def follow(page: str, text: str) -> str:
        address = re.search(rf'href="([^"]+)">{re.escape(text)}<', page)[1]
        return (await site.get(unescape(address))).text

    first = (await site.get("/locks?prefix=b")).text
    assert ">b1<" in first
    second = await follow(first, "More semaphores")
    assert "More semaphores" not in second
    assert r"of &#39;b\udcff&#39;" in await follow(second, r"b\xff")


@pytest.mark.parametrize(
    "address",
    ["/locks?kind=queue", "/locks?cursor=x", "/locks?prefix=\\", "/locks/line?kind=lock"],
)
async def test_a_wrong_address_is_explained(site: httpx.AsyncClient, address: str) -> None:
    assert (await site.get(address)).status_code == 400


async def test_damaged_keys_do_not_hide_other_callers(site: httpx.AsyncClient, kv: KV) -> None:
    damaged = {
        "1": b"\xff",
        "2": b"[" * 100_000,
        "3": b'{"owner": "\\ud800", "token": ""}',
        "4:" + "9" * 400: b'{"owner": {}, "token": ""}',
        "": b"null",
    }
    for kind in ("lock", "semaphore", "election"):
        for rest, value in {"0": b'{"owner": "web-1", "token": ""}', **damaged}.items():
            await kv.put(f"{kind}:{{a}}:{rest}", value, type="bytes")
        assert "web-1" in (await site.get(f"/locks/line?kind={kind}&name={{a}}")).text
    assert (await site.get("/locks")).text.count("web-1") == 3


async def test_a_lock_of_one_partition_has_its_own_page(memory: KV) -> None:
    await memory.namespaces.create("shop", partitions=2)
    async with (
        web_client(memory) as web,
        Lock(memory.namespace("shop/0"), "a", owner="web-0"),
        Lock(memory.namespace("shop/1"), "a", owner="web-1"),
    ):
        listed = await web.get("/ns/shop/locks")
        found = re.findall(r'href="([^"]+/locks/line[^"]+)"', listed.text)
        pages = [(await web.get(unescape(address))).text for address in found]
    assert [re.findall(r"web-\d", page) for page in pages] == [["web-0"], ["web-1"]]
