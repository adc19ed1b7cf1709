"""The page "Queues" in a browser, on a cluster with access control."""

import asyncio
import pickle
import re

import pytest
from playwright.async_api import expect

from kvorum import KV
from kvorum._programs.console.pages import queues
from kvorum.patterns import Queue
from kvorum.patterns.shared.leases import this_process
from tests.support.client.jobs import fail, take
from tests.support.command_line import kvorum
from tests.support.web.browser import Visit
from tests.support.web.consoles import HTML, GuardedCluster

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


async def add_dead(queue: Queue[object], value: object, error: str) -> str:
    job = await queue.put(value, priority=1)
    async with await take(queue, max_attempts=1):
        raise ConnectionError(error)
    return job


async def test_an_administrator_follows_retries_and_deletes_jobs(visit: Visit, store: KV) -> None:
    tab = await visit("/queues")
    page, queue = tab.page, Queue(store, "emails")
    await expect(page.get_by_role("heading", name="No queue has jobs")).to_be_visible()
    dead = [
        await add_dead(queue, {"to": f"{name}@example.org"}, f"the server has refused {name}")
        for name in ("ann", "bob", "eve", "joe")
    ]
    await queue.put({"to": "running@example.org"})
    await take(queue, lease=600)
    await queue.put({"to": "again@example.org"})
    await fail(queue, 1, max_attempts=2)
    await queue.schedule("digest", {"digest": "weekly"}, cron="0 9 * * MON")
    await Queue(store, "thumbnails").put("cover.png")
    await expect(page.get_by_role("link", name="thumbnails", exact=True)).to_be_visible()
    await tab.check("queues")

    await page.get_by_role("link", name="1 running in emails").click()
    await expect(page.get_by_text(f"worker: {this_process()}")).to_be_visible()
    await page.get_by_role("link", name="Delayed").click()
    await expect(page.get_by_text("digest repeats: 0 9 * * MON (UTC)")).to_be_visible()
    await page.get_by_role("link", name="Dead").click()
    await expect(page.get_by_text("ConnectionError: the server has refused ann")).to_be_visible()
    await tab.check("queue-dead")

    notice = page.locator("#messages")
    await page.get_by_role("button", name=f"Retry the job {dead[0]}").press("Enter")
    await expect(notice).to_contain_text("waits for a worker again")
    await tab.confirm(f"Delete the job {dead[1]}", "Delete")
    await expect(notice).to_contain_text("was deleted")
    await tab.confirm("Retry all", "Retry")
    await expect(notice).to_have_text("Retried 2 dead jobs.")
    await fail(queue, 3)
    await expect(page.locator("tr[id^=job-]")).to_have_count(3)  # without a reload
    await tab.confirm("Delete all", "Delete")
    await expect(notice).to_have_text("Deleted 3 dead jobs.")
    assert [await queue.get(job) for job in dead] == [None] * 4


async def test_names_values_and_errors_stay_text(visit: Visit, store: KV) -> None:
    queue: Queue[object] = Queue(store, f"{HTML}\udcff", type="bytes")
    await add_dead(queue, pickle.dumps(print), "x" * 500)
    job = await add_dead(queue, HTML.encode(), HTML)
    tab = await visit("/queues")
    page = tab.page
    await page.get_by_role("link", name="2 dead in").click()
    await expect(page.get_by_role("heading", level=1)).to_have_text(rf"{HTML}\xff")
    await expect(page.get_by_text("(pickle, ")).to_be_visible()
    await tab.check("queue-html")
    await page.get_by_role("link", name=job).click()
    error = f"ConnectionError: {HTML}"
    traceback = re.compile(f"^Traceback .*\n  File .*\n{re.escape(error)}", re.DOTALL)
    await expect(page.locator("pre")).to_have_text([HTML, error, traceback])
    await tab.check("queue-job")
    await page.get_by_role("button", name="Retry").click()
    await expect(page.locator("#messages")).to_contain_text("waits for a worker again")


async def test_a_user_who_may_read_one_queue(
    visit: Visit, store: KV, guarded: GuardedCluster
) -> None:
    await guarded.add_user("mailer", read=["queue:emails:"])
    job = await add_dead(Queue(store, "emails"), "ann", "refused")
    tab = await visit("/queues", user="mailer", read_only=True)
    page = tab.page
    await tab.check("queues-denied")
    await page.get_by_label("Name of the queue").fill("emails")
    await page.keyboard.press("Enter")
    await page.get_by_role("link", name="Dead").click()
    await expect(page.get_by_text("ConnectionError: refused")).to_be_visible()
    await expect(page.get_by_role("button")).to_have_text(["Search"])
    await page.get_by_role("link", name=job).click()
    await expect(page.locator("pre").first).to_have_text('"ann"')
    await page.goto("/queues/jobs?name=orders")
    await expect(page.get_by_role("heading", name="No permission")).to_be_visible()

    tls = guarded.tls("mailer")
    variables = {f"KVORUM_TLS_{n.upper()}": str(getattr(tls, n)) for n in ("ca", "cert", "key")}
    variables["KVORUM_TARGET"] = guarded.local.target
    listed = await asyncio.to_thread(kvorum, "queue", "list", env=variables)
    assert (listed.status, "`kvorum queue status NAME`" in listed.err) == (1, True)
    shown = await asyncio.to_thread(kvorum, "queue", "status", "emails", env=variables)
    assert (shown.status, shown.out.split()[6:]) == (0, ["emails", "0", "0", "0", "1", "-"])


async def test_an_expensive_page_is_refreshed_less_often(
    visit: Visit, store: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queues, "_READ_BYTES_PER_SECOND", 1)
    await Queue(store, "videos").put("x" * 598)
    page, requests = (await visit("/queues/jobs?name=videos")).page, list[str]()
    await expect(page.get_by_text("Refreshed every 10m")).to_be_visible()
    page.on("request", lambda request: requests.append(request.url))
    for _ in range(2):  # The banner is refreshed as often as an ordinary page.
        await page.wait_for_event("request", lambda request: request.url.endswith("/health"))
    assert [address for address in requests if "/queues" in address] == []
