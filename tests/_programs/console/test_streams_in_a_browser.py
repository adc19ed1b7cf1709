"""The page of a stream in a browser: reading all entries, and each one in full."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from playwright.async_api import Locator, Page, expect

import kvorum
from kvorum import KV
from kvorum.patterns import Stream
from tests.support.web.browser import PHONE, Visit

SPLIT_WORDS = """value => {
    const text = value.firstChild, range = new Range();
    return [...text.data.matchAll(/\\S+/g)].filter(word => {
        range.setStart(text, word.index);
        range.setEnd(text, word.index + word[0].length);
        return range.getClientRects().length > 1;
    }).length;
}"""

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(loop_scope="module", autouse=True)
async def local() -> AsyncIterator[KV]:
    """A store in memory. With `autouse`, it is closed only after the pages of `visit`."""
    async with kvorum.open("memory:") as kv:
        yield kv


def link(page: Page, name: str) -> Locator:
    return page.get_by_role("link", name=name, exact=True).first


async def test_a_whole_chat_is_read_while_it_grows(visit: Visit, local: KV) -> None:
    chat = Stream(local, "chat")
    for number in range(1, 180):
        await chat.append(number)
    page = (await visit("/streams/stream?name=chat", kv=local)).page

    async def expect_entries(newest: int, oldest: int) -> None:
        numbers = range(newest, oldest - 1, -1)
        await expect(page.locator("tbody pre")).to_have_text([*map(str, numbers)])

    await chat.append(180)
    await expect_entries(180, 131)
    await link(page, "Stop the updates").click()
    await expect(page.get_by_text("does not refresh itself")).to_be_visible()
    await chat.append(181)
    await page.reload()
    await expect_entries(180, 131)
    for step, newest, oldest in (("Older", 130, 81), ("Oldest", 50, 1), ("Newer", 100, 51)):
        await link(page, step).click()
        await expect_entries(newest, oldest)
    await link(page, "Entry 77").click()
    await expect(page.locator("pre").first).to_have_text("77")
    await link(page, "Back to the list").click()
    await expect_entries(100, 51)
    await link(page, "Follow the newest").click()
    await expect_entries(181, 132)


async def test_each_kind_of_entry_can_be_read_also_on_a_phone(visit: Visit, local: KV) -> None:
    long, usage = "word " * 599 + "final", {"text": "a", "usage": {"tokens": 12}}
    sentence = "Unfortunately, the international delivery of your subscription is postponed."
    for kind, value in (
        ("text", long),
        ("bytes", bytes(range(20))),
        ("msgpack", usage),
        ("text", "first line\nsecond line"),
        ("json", usage),
        ("text", sentence),
    ):
        await Stream(local, "chat", type=kind).append(value)
    tab = await visit("/streams/stream?name=chat", kv=local)
    page, values = tab.page, tab.page.locator("tbody pre")
    indented = '{\n  "text": "a",\n  "usage": {\n    "tokens": 12\n  }\n}'
    assert (await values.all_inner_texts())[1:4] == [indented, "first line\nsecond line", indented]
    await expect(link(page, "Show the contents")).to_have_count(0)
    await tab.check("stream-values")

    await page.set_viewport_size(PHONE)
    await expect(page.locator("tbody time").first).to_be_visible()
    assert (await values.first.bounding_box())["width"] > 0.8 * PHONE["width"]
    assert await values.first.evaluate(SPLIT_WORDS) == 0
    await page.get_by_role("link", name="Show all").click()
    await expect(page.locator("pre").first).to_have_text(long)
