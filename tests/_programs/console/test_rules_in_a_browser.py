"""The rules for all pages, in a browser: clicks, patterns, freshness, typed text and secrets."""

import asyncio
import pickle
import re
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgpack
import pytest
import pytest_asyncio
from flask import Flask, session
from flask_session import Session
from playwright.async_api import Locator, Page, Route, expect

import kvorum
from kvorum import KV, Entry
from kvorum._programs.console.namespace_list import NamespaceList
from kvorum.errors import NoLeader
from kvorum.integrations.cachelib import KvorumCache
from kvorum.integrations.shared_store import close_shared_stores
from kvorum.patterns import (
    Collection,
    FeatureFlags,
    Index,
    Lock,
    Queue,
    SessionStore,
    Stream,
    Unique,
)
from tests.support.client.jobs import fail, take
from tests.support.web.browser import Visit, chromium
from tests.support.web.consoles import HTML, READABLE, GuardedCluster, console_of

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(loop_scope="module", autouse=True)
async def local() -> AsyncIterator[KV]:
    """A store in memory. With `autouse`, it is closed only after the pages of `visit`."""
    async with kvorum.open("memory:") as kv:
        yield kv


def button(page: Page, name: str) -> Locator:
    return page.get_by_role("button", name=name).first


def link(page: Page, name: str) -> Locator:
    return page.get_by_role("link", name=name).first


async def double_click(target: Locator, *, is_answer_faster: bool) -> int:
    """Click twice at one place, and return the number of forms that the browser has sent."""
    page, posts, clicked = target.page, list[str](), asyncio.Event()

    async def delay(route: Route) -> None:
        if route.request.method == "POST":
            posts.append(route.request.url)
            if not is_answer_faster:
                await clicked.wait()
        await route.continue_()

    await page.route("**/*", delay)
    await target.hover()
    async with page.expect_event("load"):
        if is_answer_faster:
            await page.mouse.down()
            await page.mouse.up()
        else:  # Playwright sends no input while a page is loading.
            twice = (
                "b => { b.click(); return new Promise(r => setTimeout(() => r(b.click()), 99)) }"
            )
            await target.evaluate(twice)
            clicked.set()
    if is_answer_faster:
        await page.mouse.down(click_count=2)
        await page.mouse.up(click_count=2)
    async with page.expect_response("**/health"):  # A further form would have been sent by then.
        pass
    await page.unroute("**/*")
    return len(posts)


# One click has one effect.


async def test_a_double_click_switches_one_flag(visit: Visit, local: KV) -> None:
    flags = FeatureFlags(local)
    for name in "abcde":
        await flags.set(name)
    tab = await visit("/flags", kv=local)
    switch = tab.page.get_by_role("switch").last
    place = await switch.bounding_box()
    await double_click(switch, is_answer_faster=True)
    assert [name for name in "abcde" if not (await flags.get(name)).enabled] == ["e"]
    assert await switch.bounding_box() == pytest.approx(place, abs=2)
    await tab.check("flags-message")


async def test_a_double_click_sends_one_request(visit: Visit, local: KV) -> None:
    page = (await visit("/record/new?key=a", kv=local)).page
    await page.get_by_label("Value").fill("1")
    assert await double_click(button(page, "Create"), is_answer_faster=False) == 1
    await expect(page.get_by_role("status")).to_have_text("The key was created.")
    await page.get_by_label("New TTL").fill("1h")
    assert await double_click(button(page, "Set"), is_answer_faster=False) == 1
    await expect(page.get_by_role("status")).to_have_text("The TTL was set to 1h.")
    queue = Queue(local, "mails")
    for number in range(3):
        await queue.put(number)
    await fail(queue, 3)
    await page.goto("/queues/jobs?name=mails&state=dead")
    for is_answer_faster in (False, True):
        assert await double_click(button(page, "Retry the"), is_answer_faster=is_answer_faster) == 1
        await expect(page.get_by_role("status")).to_contain_text("waits for a worker again")
    assert (await queue.statistics()).dead == 1


async def test_a_double_tap_has_one_effect(visit: Visit, local: KV) -> None:
    queue = Queue(local, "mails")
    for number in range(3):
        await queue.put(number)
    await fail(queue, 3)
    await FeatureFlags(local).set("a")
    page = (await visit("/", kv=local, has_touch=True)).page
    for start, address, target in (
        (1000, "/queues/jobs?name=mails&state=dead", button(page, "Retry the")),
        (1001, "/flags", page.get_by_role("switch")),
    ):
        await page.clock.set_fixed_time(start)
        await page.goto(address)
        async with page.expect_event("load"):
            await target.tap()
        await page.clock.set_fixed_time(start + 0.2)
        await target.tap()
        async with page.expect_response("**/health"):  # A further form would have been sent.
            pass
    assert (await queue.statistics()).dead == 2
    assert not (await FeatureFlags(local).get("a")).enabled


async def test_an_action_returns_to_the_search(visit: Visit, local: KV) -> None:
    queue = Queue(local, "mails")
    for name in ("ann1", "bob", "ann2", "ann3"):
        await queue.put(name)
        await local.put(f"user:{name}", 1)
        await FeatureFlags(local).set(name)
    await fail(queue, 4)
    tab = await visit("/queues/jobs?name=mails&state=dead&search=ann", kv=local)
    page, rows = tab.page, tab.page.locator("tbody tr")
    await button(page, "Retry the job").click()
    await expect(rows).to_contain_text(["ann2", "ann1"])
    await expect(rows).to_have_count(2)
    for address, left in (
        (page.url, 1),
        ("/keys?prefix=user&part=ann", 2),
        ("/flags?search=ann", 2),
    ):
        await page.goto(address)
        await rows.get_by_role("link").first.click()
        await tab.confirm("Delete", "Delete")
        await expect(rows).to_have_count(left)


async def test_each_action_on_a_record_keeps_the_search_by_an_index(
    visit: Visit, local: KV
) -> None:
    indexes = {"age": Index("age", type=int), "place": Index(("city", "age"), type=(str, int))}
    customer = {"city": "Washington, D.C.", "age": 37}
    await Collection(local, "customers", indexes=indexes).put_many({1: customer, 2: customer})
    tab = await visit("/keys?prefix=customers", kv=local)
    page = tab.page
    await page.get_by_role("combobox", name="Index").select_option(label="place (city, age)")
    await page.get_by_role("textbox", name="city").fill("Washington, D.C.")
    await page.get_by_role("textbox", name="age").fill("37")
    await button(page, "Find").click()
    await expect(page.get_by_role("cell", name='"Washington, D.C.", 37')).to_have_count(2)
    search = page.url
    await page.set_viewport_size({"width": 360, "height": 740})
    overflows = "all => all.some(one => one.scrollWidth > one.clientWidth)"
    assert not await page.locator("th").evaluate_all(overflows)

    await link(page, "customers:1").click()
    await link(page, "Edit").click()
    await page.get_by_label("Value").fill('{"city": "Washington, D.C.", "age": 37, "vip": true}')
    await button(page, "Save").click()
    await page.get_by_label("New TTL").fill("999999d")
    await button(page, "Set").click()
    await expect(page.locator(".notice.bad")).to_contain_text('"999999d" is not a TTL')
    await expect(page.get_by_label("New TTL")).to_have_value("999999d")
    await page.get_by_label("New TTL").fill("1h")
    await button(page, "Set").click()
    await expect(page.get_by_text("The TTL was set")).to_be_visible()
    await link(page, "History").click()
    await tab.confirm("Restore revision", "Restore")
    await expect(page.get_by_text("Restored revision")).to_be_visible()
    await expect(link(page, "Back to the list")).to_have_attribute(
        "href", search.removeprefix(tab.origin)
    )
    await tab.confirm("Delete", "Delete")
    await expect(page).to_have_url(search)


async def test_the_namespace_of_the_menu_is_used(visit: Visit, local: KV) -> None:
    await local.namespaces.create("shop")
    page = (await visit("/keys", kv=local)).page
    menu = page.get_by_role("combobox", name="Namespace")
    await menu.select_option("shop")
    await expect(page).to_have_title(re.compile("shop"))
    await link(page, "New key").click()
    await page.get_by_label("Key", exact=True).fill("a")
    await page.get_by_label("Value").fill("1")
    await button(page, "Create").click()
    await expect(page.get_by_text("The key was created")).to_be_visible()
    await expect(menu).to_have_value("shop")
    assert (await local.namespace("shop").exists("a"), await local.exists("a")) == (True, False)


# The console breaks no guarantee of a pattern.


@pytest.mark.parametrize("id", [1, "eu:1"])
async def test_an_edit_keeps_the_types_of_the_indexes(visit: Visit, local: KV, id: Any) -> None:
    orders = Collection(local, "order", indexes={"number": Index("number", type=int)})
    await orders.put(id, {"number": 10007})
    [stored] = await local.list("order:")
    page = (await visit(f"/record/edit?key={quote(stored.key)}", kv=local)).page
    for number in ('"10007"', "10007.0"):
        await page.get_by_label("Value").fill(f'{{"number": {number}}}')
        async with page.expect_event("load"):
            await button(page, "Save").click()
        await expect(page.locator(".notice.bad")).to_contain_text("number must be an integer")
    await orders.update(id, {"paid": True})


async def test_an_ended_session_cannot_be_restored(visit: Visit, local: KV) -> None:
    sessions = SessionStore(local, name="login", ttl=600)
    token, _ = await sessions.create("ann")
    page = (await visit("/changes", kv=local)).page
    await sessions.destroy(token)
    await link(page, ":life:").click()
    await page.get_by_role("link", name="History", exact=True).click()
    await link(page, "Show the contents").click()
    await expect(page.get_by_role("heading", name="Revision")).to_be_visible()
    await expect(button(page, "Restore")).to_have_count(0)
    await expect(page.get_by_text("An ended session cannot be restored")).to_be_visible()


async def test_an_ended_session_cannot_be_created(visit: Visit, local: KV) -> None:
    sessions = SessionStore(local, ttl=600, lifetime=6000)
    token, created = await sessions.create("ann")
    tab = await visit(f"/record?key=session:{created.id}:end", kv=local)
    page = tab.page
    await tab.confirm("Delete", "Delete")
    await link(page, "Open its history").click()
    await link(page, "Value").click()
    await expect(page.get_by_text("This key does not exist")).to_be_visible()
    await expect(link(page, "Create the key")).to_have_count(0)
    await page.goto(f"/record/new?key=session:{created.id}:end")
    await page.get_by_label("Value").fill("1")
    await button(page, "Create").click()
    await expect(page.locator(".notice.bad")).to_contain_text("undo a logout")
    assert await sessions.get(token) is None


async def test_a_logout_of_flask_with_other_prefixes_stays(visit: Visit, tmp_path: Path) -> None:
    app, cache = Flask(__name__), KvorumCache(str(tmp_path), prefix="logins", user_field=False)
    app.config |= {
        "SESSION_TYPE": "cachelib",
        "SESSION_CACHELIB": cache,
        "SESSION_KEY_PREFIX": "myapp:",
    }
    Session(app)
    app.add_url_rule("/in", "in", lambda: session.update(user="ann") or "")
    app.add_url_rule("/out", "out", lambda: session.clear() or "")
    client = app.test_client()
    async with kvorum.open(tmp_path) as kv:
        page = (await visit("/changes?prefix=logins:myapp:", kv=kv)).page
        for path in ("/in", "/out"):
            await asyncio.to_thread(client.get, path)
        await page.get_by_role("row", name="delete").get_by_role("link").click()
        await link(page, "Show the contents").click()
        await expect(page.get_by_role("heading", name="Revision")).to_be_visible()
        await expect(button(page, "Restore")).to_have_count(0)
        await page.close()
    await asyncio.to_thread(close_shared_stores)


async def test_a_reader_of_one_stream_follows_it(
    visit: Visit, store: KV, guarded: GuardedCluster
) -> None:
    await guarded.add_user("listener", read=["stream:chat"])
    chat = Stream(store, f"chat:{HTML}", ttl=600, type="text")
    await chat.append(HTML)
    tab = await visit("/streams", user="listener")
    page = tab.page
    await expect(page.get_by_text("You may not list these streams")).to_be_visible()
    await page.get_by_label("Name begins with").fill("chat")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("cell", name="open")).to_be_visible()
    await tab.check("streams")
    await link(page, "chat:").click()
    await page.mouse.move(0, 0)
    await chat.append("password: hunter2")
    await expect(page.locator("td pre")).to_have_text(["password: •••", HTML])
    await tab.check("stream")
    await link(page, "Show the contents").click()
    await expect(page.get_by_text("hunter2")).to_be_visible()


async def test_a_catalog_cannot_be_deleted(visit: Visit, local: KV) -> None:
    await Collection(local, "user", indexes={"mail": Unique("mail")}).put(1, {"mail": "ann"})
    page = (await visit("/record?key=collection:user", kv=local)).page
    for address in (page.url, "/keys/delete?prefix=collection:"):
        await page.goto(address)
        await expect(button(page, "Delete")).to_have_count(0)
        await expect(page.get_by_text("of the collection user")).to_be_visible()


async def test_a_restored_record_gets_the_ttl_that_the_dialog_shows(
    visit: Visit, local: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = await local.put("a", 1)
    await local.put("a", 2)
    history = KV.history

    async def aged(*arguments: Any, **options: Any) -> AsyncIterator[Entry[Any]]:
        async for entry in history(*arguments, **options):
            yield replace(entry, updated_at=entry.updated_at - timedelta(minutes=37))

    monkeypatch.setattr(KV, "history", aged)
    tab = await visit("/record?key=a", kv=local)
    page = tab.page
    await page.get_by_label("New TTL").fill("5m")
    await button(page, "Set").click()
    await expect(page.get_by_text("The TTL was set")).to_be_visible()
    await tab.confirm("Delete", "Delete")
    await expect(page.get_by_text("Deleted a.")).to_be_visible()
    await page.goto("/record/history?key=a")
    await button(page, f"Restore revision {first}").click()
    question = await page.get_by_role("dialog").text_content()
    await page.get_by_role("dialog").get_by_role("button", name="Restore").click()
    await expect(page.get_by_text("Restored revision")).to_be_visible()
    assert 0 < await local.ttl("a") <= 300
    assert re.search("last had a TTL.* its TTL is [1-5]m", question)
    assert (await local.get("a")).value == 1


# A page is current, or says that it is not.


async def test_selected_text_does_not_freeze_a_page(
    visit: Visit, store: KV, guarded: GuardedCluster
) -> None:
    leader = await guarded.local.leader()
    page = (await visit("/")).page
    await expect(page.get_by_text("Healthy")).to_be_visible()
    await page.get_by_role("definition").filter(has_text=leader).select_text()
    guarded.local.kill(leader)
    try:
        await expect(page.get_by_role("cell", name="no answer")).to_be_visible()
        await expect(page.get_by_text("Healthy")).to_have_count(0)
    finally:
        await guarded.local.restart(leader)
    async with Lock(store, "report", ttl=600):
        await page.goto("/locks")
        await link(page, "report").select_text()
        await link(page, "report").blur()  # Unlike a mouse, Playwright gives it a visible focus.
        async with Lock(store, "other", ttl=600):
            await expect(link(page, "other")).to_be_visible()
        assert await page.evaluate("getSelection().toString()") == "report"


async def test_changes_reports_a_new_namespace(visit: Visit, local: KV) -> None:
    await local.namespaces.create("shop")
    for number in range(3):
        await local.namespace("shop").put("old", number)
    page = (await visit("/ns/shop/changes", kv=local)).page
    await button(page, "Pause").click()
    await local.namespaces.drop("shop")
    await local.namespaces.create("shop")
    for number in range(6):
        await local.namespace("shop").put(f"k{number}", number)
    await button(page, "Resume").click()
    await expect(page.get_by_text("dropped and created again")).to_have_count(1)
    await local.namespace("shop").put("later", 1)
    await expect(page.locator("#list tbody tr").first).to_contain_text("later")


async def test_changes_keeps_its_rows_after_back(visit: Visit, local: KV) -> None:
    page = (await visit("/changes", kv=local)).page
    await local.put("first", 1)
    await link(page, "first").click()
    await expect(page.get_by_role("heading", name="first")).to_be_visible()
    await local.put("second", 1)
    await page.go_back()
    await expect(page.locator("#list tbody a")).to_have_text(["second", "first"])


# Typed text survives.


@pytest.mark.parametrize("meanwhile", ["", "wxyz"])
async def test_variants_survive_back(visit: Visit, local: KV, meanwhile: str) -> None:
    """Another client can give the form fewer or more rows."""
    flags = FeatureFlags(local)
    await flags.set("a", percentage=5, variants={"blue": 1, "red": 2})
    page = (await visit("/flags/flag?name=a", kv=local)).page
    await page.get_by_label("Name of variant 3").fill("green")
    await page.get_by_label("Remove variant 1").check()
    await link(page, "Queues").click()
    await flags.set("a", percentage=5, variants=dict.fromkeys(meanwhile, 1))
    await page.go_back()
    await expect(page.locator("form[data-edited]")).to_be_visible()
    draft = await page.locator("form[data-edited]").evaluate("form => [...new FormData(form)]")
    typed = [value for name, value in draft if value and name in ("variant", "value")]
    assert typed == ["blue", "1", "red", "2", "green"]
    assert (["remove", "0"] in draft) == bool(meanwhile)
    await button(page, "Save").click()
    await expect(page.get_by_text("another client has changed the variants")).to_be_visible()


@pytest.mark.parametrize("after_an_error", [False, True])
async def test_rules_survive_explain(visit: Visit, local: KV, after_an_error: bool) -> None:
    await FeatureFlags(local).set("a")
    page = (await visit("/flags/flag?name=a", kv=local)).page
    await page.get_by_label("One user id").fill("ann\nbob")
    if after_an_error:
        await page.locator("[name=percentage]").fill("500")
        await button(page, "Save").click()
        await expect(page.get_by_text("Nothing was saved")).to_be_visible()
        await page.locator("[name=percentage]").fill("50")
    await button(page, "Explain").click()
    await expect(page.locator("#answer")).to_be_visible()
    await expect(page.get_by_label("One user id")).to_have_value("ann\nbob")
    await page.go_back()
    await expect(page.locator("#answer")).to_have_count(0)
    await expect(page.get_by_label("One user id")).to_have_value("ann\nbob")
    await button(page, "Save").click()
    await expect(page.get_by_text("The rules were saved")).to_be_visible()
    await page.wait_for_load_state()  # The script deletes the draft.
    assert await page.evaluate("sessionStorage.length") == 0


async def test_a_merged_value_survives_a_reload(visit: Visit, local: KV) -> None:
    await local.put("a", 1)
    page = (await visit("/record/edit?key=a", kv=local)).page
    await page.get_by_label("Value").fill("222")
    await local.put("a", 3)
    await button(page, "Save").click()
    await expect(button(page, "Overwrite")).to_be_visible()
    await page.wait_for_load_state()  # A user sees the page only after its script has run.
    await page.get_by_label("Value").fill("225")
    await page.reload()
    await expect(page.get_by_label("Value")).to_have_value("225")
    await button(page, "Save").click()
    await button(page, "Overwrite").click()
    await expect(page.get_by_text("The value was saved")).to_be_visible()
    assert (await local.get("a")).value == 225


async def test_the_rules_of_a_deleted_flag_can_be_copied(visit: Visit, local: KV) -> None:
    await FeatureFlags(local).set("a")
    tab = await visit("/flags/flag?name=a", kv=local)
    page = tab.page
    await page.get_by_label("Description").fill(HTML)
    await FeatureFlags(local).delete("a")
    await button(page, "Save").click()
    await expect(page.locator("#typed")).to_contain_text(f"Description{HTML}")
    await page.reload()
    await expect(page.locator("#typed")).to_contain_text(f"Description{HTML}")


async def test_a_page_from_the_cache_of_the_browser_gets_the_newest_text(local: KV) -> None:
    await FeatureFlags(local).set("a")
    async with chromium(caches_pages=True) as browser, console_of(local) as console:
        page = await browser.new_page(base_url=console.origin)
        # A page that has refreshed itself is not cached.
        await page.route("**/health", lambda route: route.abort())
        await page.route(
            "**/flag?*",
            lambda route: (
                route.abort() if route.request.resource_type == "fetch" else route.continue_()
            ),
        )
        await page.goto(console.url)
        await page.goto("/flags/flag?name=a")
        await page.get_by_label("Description").fill("first")
        await page.evaluate("""() => addEventListener("pageshow", ({persisted}) =>
            persisted && console.log(document.querySelector("input[name=description]").value))""")
        await button(page, "Explain").click()
        await expect(page.locator("#answer")).to_be_visible()
        await page.get_by_label("Description").fill("second")
        async with page.expect_console_message(lambda one: one.type == "log") as restored:
            await page.evaluate("history.back()")
        assert (await restored.value).text == "second"


async def test_a_draft_does_not_look_saved_after_a_reload(visit: Visit, local: KV) -> None:
    await FeatureFlags(local).set("a", percentage=5)
    page = (await visit("/flags/flag?name=a", kv=local)).page
    percentage = page.locator("[name=percentage]")
    stored = await percentage.input_value()
    await percentage.fill("50")
    await page.reload()
    await expect(percentage).to_have_value("50")
    await expect(page.get_by_text("This form has your earlier input")).to_be_visible()
    await button(page, "Discard").click()
    await expect(percentage).to_have_value(stored)
    await expect(page.get_by_text("This form has your earlier input")).to_have_count(0)


async def test_rules_survive_an_outage(visit: Visit, store: KV, guarded: GuardedCluster) -> None:
    await FeatureFlags(store).set("a")
    page = (await visit("/flags/flag?name=a", timeout=1)).page
    await page.get_by_label("Description").fill("typed")
    try:
        for node in guarded.local.nodes:
            guarded.local.pause(node.name)
        await button(page, "Save").click()
        outcome = await page.locator("[data-retry]").text_content()
        async with page.expect_event("load"):  # The form cannot be loaded yet.
            await button(page, "Go back").click()
    finally:
        for node in guarded.local.nodes:
            guarded.local.resume(node.name)
    await expect(page.get_by_label("Description")).to_have_value("typed")
    assert "Nothing was changed" in outcome


async def test_a_value_survives_an_outage(
    visit: Visit, local: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    await local.put("a", 1)
    page = (await visit("/record/edit?key=a", kv=local)).page
    await page.get_by_label("Value").fill("222")

    async def id_of(*_: Any, is_for_change: bool) -> int:
        if is_for_change:
            raise NoLeader("the namespace cannot be checked")
        return 0

    monkeypatch.setattr(NamespaceList, "id_of", id_of)
    await button(page, "Save").click()
    await expect(page.get_by_role("heading", name="does not answer")).to_be_visible()
    await button(page, "Go back").click()
    await expect(page.get_by_label("Value")).to_have_value("222")


# What a list hides, the page of a record or a job hides too.


@pytest.mark.parametrize("path", ["/record", "/record/history", "/queues/job"])
async def test_a_secret_appears_after_a_click(visit: Visit, local: KV, path: str) -> None:
    await local.put("user:1", {"name": "x" * 200, "password": "hunter2", "api_key": "hunter2"})
    queue = Queue(local, "mails")
    job = await queue.put(1)
    async with await take(queue, max_attempts=1):
        raise OSError("refused\nfor api_key=hunter2")
    tab = await visit(f"{path}?key=user:1&name=mails&id={job}", kv=local)
    assert "hunter2" not in await tab.page.content()
    await expect(tab.page.get_by_text("because the name of a field contains")).to_be_visible()
    await link(tab.page, "Show the contents").click()
    await expect(tab.page.get_by_text("hunter2").first).to_be_visible()


async def test_a_secret_is_hidden_in_each_encoding_and_in_flags_and_jobs(
    visit: Visit, local: KV
) -> None:
    secret = {"password": "hunter2"}
    values = (
        msgpack.packb(secret),
        pickle.dumps(secret),
        b"password: hunter2",
        b"DB_PASSWORD = hunter2",
    )
    addresses = ["/flags/flag?name=a&user=ann"]
    for number, value in enumerate(values):
        await local.put(f"k{number}", value, type="bytes")
        addresses += [f"/record?key=k{number}&view=text", f"/record/history?key=k{number}"]
    await FeatureFlags(local).set("a", percentage=100, variants={"v": {"api_key": "hunter2"}})
    queue = Queue(local, "mails")
    job = await queue.put(1, key="invite/Ann-0123-hunter2")
    await fail(queue, 1)
    page = (await visit("/keys?by=none", kv=local)).page
    assert "hunter2" not in await page.content()
    for address in (
        f"/record?key=queue:mails:dead:{job}",
        f"/record/history?key=queue:mails:dead:{job}",
        *reversed(addresses),
    ):
        await page.goto(address)
        assert "hunter2" not in await page.content(), address
        await expect(link(page, "Show the contents")).to_be_visible()
    await link(page, "Show the contents").click()
    await button(page, "Explain").click()
    await expect(page.locator("#answer")).to_contain_text("hunter2")


# The search by an index.


async def test_a_reader_finds_a_customer(visit: Visit, store: KV, guarded: GuardedCluster) -> None:
    name = READABLE.rstrip(":")
    await guarded.add_user("support", read=[READABLE, f"collection:{name}"])
    indexes = {"mail": Unique("mail", type=str), "age": Index("age", type=int)}
    users = {
        f"<b>{number:03}": {"mail": f"{HTML}{number:03}", "age": number} for number in range(150)
    }
    await Collection(store, name, indexes=indexes).put_many(users)
    tab = await visit(f"/keys?prefix={READABLE}", user="support", read_only=True)
    page, rows = tab.page, tab.page.locator("tbody tr")

    async def find(index: str, match: str, value: str) -> None:
        await page.get_by_role("combobox", name="Index").select_option(label=index)
        await page.get_by_role("combobox", name="Match").select_option(label=match)
        await page.get_by_label("Indexed value").fill(value)
        await button(page, "Find").click()

    await find("mail", "begins with", HTML)
    await link(page, "Next page").click()
    await expect(rows).to_have_count(50)
    await link(page, "Previous page").click()
    await expect(rows).to_have_count(100)
    await find("age", "is exactly", "thirty")
    await expect(page.get_by_text("age must be an integer")).to_be_visible()
    await find("mail", "is exactly", f"{HTML}037")
    await expect(rows.get_by_role("cell")).to_contain_text([f"{READABLE}<b>037", f"{HTML}037"])
    await tab.check("keys-found")

    page = (await visit(f"/keys?prefix={READABLE}", user="reader")).page  # without the catalog
    await expect(button(page, "Find")).to_have_count(0)
    await link(page, "<b>037").click()
    await expect(page.locator(".indexes dd").filter(has_text=re.compile("^37$"))).to_be_visible()
