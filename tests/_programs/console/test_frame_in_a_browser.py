"""What all pages share, and the page "Cluster", in a browser."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
from playwright.async_api import Browser, expect

from kvorum import KV
from kvorum._programs.console.context import NAVIGATION
from kvorum._programs.json_lines.export import Export
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import NoLeader
from kvorum.patterns import Queue
from tests.support.web.browser import Visit
from tests.support.web.consoles import GuardedCluster

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


async def test_the_cluster_page_follows_the_nodes_and_keeps_the_focus(
    visit: Visit, store: KV
) -> None:
    tab = await visit("/", user="reader", read_only=True)
    page = tab.page
    await expect(page.get_by_text("Connected as reader, with the roles: reader.")).to_be_visible()
    await expect(page.get_by_role("cell", name="follower")).to_have_count(2)
    await page.keyboard.press("Tab")
    await page.keyboard.press("Enter")  # "Skip to the content"
    await page.keyboard.press("Tab")
    revision = await store.put("a", 1)
    await expect(page.get_by_role("definition").last).to_have_text(f"{revision:,}")
    await expect(page.locator("path.series2").last).not_to_have_attribute("d", "")
    await expect(page.get_by_role("region", name="Nodes")).to_be_focused()
    await tab.check("cluster")


async def test_a_refresh_keeps_the_row_with_the_focus_and_a_form_that_is_edited(
    visit: Visit,
) -> None:
    def rows(names: str, revision: int) -> str:
        forms = (
            f'<form id="{name}"><input type="hidden" value="{revision}"><input></form>'
            for name in names
        )
        return f"<div>{''.join(forms)}</div>"

    refresh = """async html => {
        const {morph} = await import("/static/console.js");
        const fresh = new DOMParser().parseFromString(html, "text/html").body.firstChild;
        morph(document.querySelector(".empty"), (fresh.className = "empty", fresh));
        return [...document.querySelectorAll(".empty form")].map(f => f.id + f[0].value).join();
    }"""
    page = (await visit("/nowhere")).page
    await page.evaluate(refresh, rows("abc", 1))
    await page.locator("#b input").last.fill("typed")
    assert await page.evaluate(refresh, rows("bdc", 2)) == "b1,d2,c2"
    assert await page.evaluate(refresh, rows("cdb", 3)) == "c3,d3,b1"
    await expect(page.locator("#b input").last).to_be_focused()
    await expect(page.locator("#b input").last).to_have_value("typed")


async def test_every_page_reports_a_failover_and_an_outage_and_recovers(
    visit: Visit, guarded: GuardedCluster, store: KV
) -> None:
    await Queue(store, "survivor").put(1)
    nodes = guarded.local
    leader = await nodes.leader()
    tab = await visit("/", timeout=0.5, node=leader)  # the console has to find the other nodes
    page, banner = tab.page, tab.page.locator("#health")
    await expect(page.get_by_role("cell", name="follower")).to_have_count(2)
    try:
        nodes.kill(leader)
        await expect(banner).to_contain_text(f"has taken over from {leader}")
        await expect(page.get_by_text("Degraded")).to_be_visible()

        nodes.kill_all()
        await expect(banner).to_contain_text("No node answers")
        for _, path in NAVIGATION:
            await page.goto(path)
            await expect(banner).to_contain_text("No node answers")
        await page.goto("/queues")
        await expect(page.get_by_role("heading", name="does not answer")).to_be_visible()
        await tab.check("outage")
    finally:
        await nodes.up()
    await expect(page.get_by_role("link", name="survivor", exact=True)).to_be_visible()
    await expect(banner).not_to_contain_text("No node answers")


async def test_a_download_that_has_failed_in_an_outage_is_repeated_once(
    visit: Visit, store: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.put("a", 1)
    page = (await visit("/")).page
    await page.clock.install()
    with monkeypatch.context() as outage:
        outage.setattr(Export, "pages", Mock(side_effect=NoLeader("no leader")))
        await page.goto("/keys/export")
        await expect(page.get_by_role("heading", name="does not answer")).to_be_visible()
        download = asyncio.create_task(page.wait_for_event("download"))
    await download
    requests: list[str] = []
    page.on("request", lambda request: requests.append(request.url.rpartition("/")[2]))
    while requests.count("health") < 3:
        await page.clock.run_for(2000)
    assert "export" not in requests


async def test_a_page_survives_a_restart_of_the_console(
    browser: Browser, guarded: GuardedCluster
) -> None:
    async with await browser.new_context() as context:
        page = await context.new_page()
        banner = page.locator("#health")
        [port] = free_ports(1)
        async with guarded.console("reader", port=port) as first:
            await page.goto(first.url)
        await expect(banner).to_contain_text("The console does not answer")
        async with guarded.console("reader", port=port) as second:
            await expect(banner).to_contain_text("The console was restarted")
            await (await context.new_page()).goto(second.single_use_url())
            await expect(banner).to_be_empty()
            await expect(page.locator(".stale")).to_have_count(0)


async def test_the_page_for_a_missing_token_is_accessible(visit: Visit) -> None:
    tab = await visit("/")
    await tab.page.context.clear_cookies()
    await tab.page.reload()
    await expect(tab.page.get_by_role("heading", name="with the token")).to_be_visible()
    await tab.check("no-token")


@asynccontextmanager
async def other_site(html: str) -> AsyncIterator[tuple[str, list[str]]]:
    """Serve a page on another port of this machine. Yields its address and the requests."""
    requests: list[str] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append((await reader.read(65536)).decode())
        writer.write(f"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n{html}".encode())
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/", requests


async def test_the_browser_keeps_other_local_sites_and_scripts_away(
    browser: Browser, guarded: GuardedCluster
) -> None:
    async with (
        guarded.console("administrator") as console,
        guarded.console("reader") as second,
        other_site(f'<form method="post" action="{console.origin}/"><button>') as (site, requests),
        await browser.new_context() as context,
    ):
        page = await context.new_page()
        await page.goto(second.url)
        await page.goto(console.url)
        assert page.url == f"{console.origin}/"
        assert await page.evaluate("document.cookie") == ""
        await page.evaluate(
            "document.body.append(Object.assign(document.createElement('script'),"
            " {text: 'window.injected = true'}))"
        )
        assert not await page.evaluate("'injected' in window")

        await page.evaluate("site => location.assign(site)", site)
        await page.wait_for_url(site)
        assert "Referer:" not in requests[0]
        assert console.secret.token not in "".join(requests)
        read = "url => fetch(url, {credentials: 'include'}).then(r => r.text(), () => 'blocked')"
        assert await page.evaluate(read, console.origin) == "blocked"
        await page.get_by_role("button").click()
        await expect(page.get_by_text("refuses requests of other sites")).to_be_visible()

        await page.goto(second.origin)  # each console has its own cookie
        await expect(page.get_by_text("Connected as reader")).to_be_visible()
