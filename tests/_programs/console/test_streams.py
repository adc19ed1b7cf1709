"""The page "Streams" without a browser."""

import html
import re

import httpx
import pytest

from kvorum import KV
from kvorum._programs.console.pages import streams
from kvorum.patterns import Stream, stream_names
from tests.support.web.consoles import hidden_fields, links


def numbers(page: str) -> list[str]:
    return re.findall('<span class="literal">(.*?)</span>', page)


async def test_the_list_leads_to_the_newest_entries_of_each_stream(
    site: httpx.AsyncClient, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "PAGE_STREAMS", 2)
    monkeypatch.setattr(streams, "PAGE_ENTRIES", 2)
    for name in ("a", "a1", "a:1", "a{}", "b"):
        async with Stream(kv, name, ttl=7200, max_length=3).writer() as out:
            for number in range(4):
                await out.append(number)
    following, names = ["/streams?prefix=a"], []
    while following:
        listed = await site.get(following[0])
        assert re.search(r"(?s)>3</td>.*>ended<.*>in [12]h", listed.text)
        for address in links(listed, "/streams/stream"):
            page = (await site.get(address)).text
            names += re.findall('<h1 class="mono">(.*)</h1>', page)
            assert numbers(page) == ["3", "2"]
            assert "of 4 that were appended" in page
        following = [*map(html.unescape, re.findall('rel="next" href="([^"]+)', listed.text))]
    assert names == await stream_names(kv, "a")
    assert (await site.get("/streams/stream?name=c")).status_code == 404


async def test_the_pages_of_a_trimmed_stream_have_each_entry_once(
    site: httpx.AsyncClient, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "PAGE_ENTRIES", 2)
    for number in range(1, 9):
        await Stream(kv, "a", max_length=5).append(number)
    for place, rel, expected in (("", "next", "87 65 4"), ("&first=1", "prev", "54 76 8")):
        following, pages = [f"/streams/stream?name=a{place}"], []
        while following:
            page = (await site.get(following[0])).text
            pages.append("".join(numbers(page)))
            following = [*map(html.unescape, re.findall(f'rel="{rel}" href="([^"]+)', page))]
        assert " ".join(pages) == expected
    for place in ("last=3", "first=9"):
        assert "not have these" in (await site.get(f"/streams/stream?name=a&{place}")).text


async def test_the_streams_of_single_partitions_have_their_own_pages(
    web: httpx.AsyncClient, memory: KV
) -> None:
    await memory.namespaces.create("shop", partitions=2)
    for number in range(2):
        await Stream(memory.namespace(f"shop/{number}"), "a").append(number)
    listed = await web.get("/ns/shop/streams")
    pages = [await web.get(one) for one in re.findall(r'href="(\S+/stream\?\S+)"', listed.text)]
    assert [numbers(page.text) for page in pages] == [["0"], ["1"]]


async def test_the_name_of_a_stream_can_hide_its_entries(
    web: httpx.AsyncClient, memory: KV
) -> None:
    await Stream(memory, "session:Zq3Xk9Lm2Vb7Rt5Y").append("private")
    listed = await web.get("/streams")
    hidden = await web.get(links(listed, "/streams/stream")[0])
    assert not re.search("private|Lm2Vb7", listed.text + hidden.text)
    assert "private" in (await web.get(links(hidden, r'/streams/stream[^"]*reveal')[0])).text


async def test_the_records_of_a_stream_are_protected_and_lead_to_it(
    web: httpx.AsyncClient, memory: KV
) -> None:
    await Stream(memory, "a:{}%").append(1)
    before = (await memory.list(type="bytes")).entries
    for entry in before:
        page = await web.get("/record", params={"key": entry.key})
        assert not re.search('method="post"|/record/edit', page.text)
        assert (await web.get(links(page, "/streams/stream")[0])).status_code == 200
        form = {"key": entry.key, "revision": entry.revision, "value": "2", "format": "JSON"}
        for action in ("edit", "delete", "ttl"):
            assert "would damage" in (await web.post(f"/record/{action}", data=form)).text
    assert not hidden_fields(await web.get("/keys/delete?prefix=stream:"), "/keys/delete")
    assert (await memory.list(type="bytes")).entries == before


async def test_a_damaged_stream_does_not_hide_the_list(web: httpx.AsyncClient, memory: KV) -> None:
    for name in "ab":
        await Stream(memory, name).append(1)
    await memory.put((await memory.list("stream:a:")).entries[-1].key, b"\xff", type="bytes")
    listed = await web.get("/streams")
    assert (len(links(listed, "/streams/stream")), "is damaged" in listed.text) == (2, True)
