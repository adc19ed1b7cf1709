"""The page "Queues", without a browser."""

import html
import re
from unittest.mock import Mock

import httpx
import pytest

from kvorum import KV
from kvorum._programs.console.pages import queues
from kvorum.errors import NoLeader
from kvorum.patterns import Queue
from kvorum.patterns.queue import statistics
from tests.support.client.jobs import fail, take
from tests.support.web.consoles import hidden_fields, links, web_client


async def follow_pages(web: httpx.AsyncClient, address: str, row: str) -> list[list[str]]:
    """Return the IDs of the rows on each page."""
    pages = []
    while True:
        page = (await web.get(address)).text
        pages.append(re.findall(rf'<tr id="{row}-(\w+)', page))
        if (link := re.search(r'href="([^"]+)">Next page', page)) is None:
            return pages
        address = html.unescape(link[1])


async def test_queues_and_jobs_have_pages(
    site: httpx.AsyncClient, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queues, "PAGE_QUEUES", 2)
    monkeypatch.setattr(queues, "PAGE_JOBS", 2)
    ids = [await Queue(kv, name + "{t}").put(1) for name in "aaabc"]
    assert await follow_pages(site, "/queues", "queue") == [["a", "b"], ["c"]]
    assert await follow_pages(site, "/queues/jobs?name=a{t}", "job") == [ids[:2], ids[2:3]]
    assert (await site.get(f"/queues/job?name=a{{t}}&id={ids[0]}")).status_code == 200


async def test_the_queues_of_single_partitions_have_their_own_pages(
    web: httpx.AsyncClient, memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queues, "PAGE_QUEUES", 1)
    await memory.namespaces.create("shop", partitions=2)
    ids = [await Queue(one, "a").put(1) for one in await memory.namespace("shop").partitions()]
    listed = await web.get("/ns/shop/queues")
    found = sorted(set(re.findall(r'href="([^"]+/queues/jobs[^"]+)"', listed.text)))
    assert [await follow_pages(web, html.unescape(one), "job") for one in found] == [
        [[job]] for job in ids
    ]


async def test_large_jobs_are_shortened_and_read_less_often(
    web: httpx.AsyncClient, memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = await Queue(memory, "mails").put("x" * 100_000)
    assert "data-interval" not in (await web.get("/queues/jobs?name=mails")).text
    monkeypatch.setattr(queues, "_READ_BYTES_PER_SECOND", 10_000)
    for address in ("/queues/jobs?name=mails", f"/queues/job?name=mails&id={job}"):
        page = (await web.get(address)).text
        assert 'data-interval="10"' in page
        assert len(page) < 10_000


async def test_forms_say_why_a_job_was_not_changed(web: httpx.AsyncClient, memory: KV) -> None:
    queue = Queue(memory, "mails")
    dead = await queue.put(1, key="k")
    await fail(queue, 1)
    other = await queue.put(2, key="k")
    for action, job, message in (
        ("retry", dead, f"the job {other} has its key"),
        ("retry", other, "is no longer dead"),
        ("retry-dead", "", "Left 1 job dead"),
        ("delete", "gone", "no longer exists"),
    ):
        form = {
            "name": "mails",
            "id": job,
            "state": "dead",
            "revision": (await queue.get(dead)).revision,
        }
        assert message in (await web.post(f"/queues/{action}", data=form)).text
    async with web_client(memory, read_only=True) as reader:
        assert (await reader.post("/queues/delete-dead", data=form)).status_code == 403
    assert (await queue.statistics()).dead == 1


@pytest.mark.parametrize(
    ("address", "status", "message"),
    [
        ("jobs?name=mail", 200, "Did you mean"),
        ("jobs?name=mails&state=dead", 200, "No dead jobs"),
        ("jobs?name=mails&state=failed", 404, "waiting, delayed, running, dead"),
        ("jobs?name=mails&cursor=x", 400, "the cursor was altered"),
        ("jobs?name=a:b", 400, "is not allowed"),
        ("job?name=mails&id=gone", 404, "This job does not exist"),
    ],
)
async def test_wrong_addresses_are_explained(
    web: httpx.AsyncClient, memory: KV, address: str, status: int, message: str
) -> None:
    await Queue(memory, "mails").put(1)
    response = await web.get(f"/queues/{address}")
    assert response.status_code == status
    assert message in response.text


async def test_the_list_hides_tokens_in_addresses(web: httpx.AsyncClient, memory: KV) -> None:
    queue = Queue(memory, "mails")
    job = await queue.put({"link": "https://example.org/reset?user=7&token=in-the-value"})
    async with await take(queue, max_attempts=1):
        raise OSError("401 for https://example.org/send?api_key=in-the-error")
    listed = (await web.get("/queues/jobs?name=mails&state=dead")).text
    assert all(part in listed for part in ("token=•••", "api_key=•••"))
    assert "in-the-" not in listed
    hidden = await web.get(f"/queues/job?name=mails&id={job}")
    assert "in-the-" not in hidden.text
    revealed = (await web.get(links(hidden, r'/queues/job[^"]*reveal')[0])).text
    assert all(part in revealed for part in ("in-the-value", "in-the-error"))


async def test_a_job_says_what_its_page_leaves_out(web: httpx.AsyncClient, memory: KV) -> None:
    queue = Queue(memory, "invitations")
    job = await queue.put({"user": 7})
    async with await take(queue, max_attempts=1):
        raise OSError("first\nsecond" + "x" * 600)
    for address in ("jobs?name=invitations&state=dead", f"job?name=invitations&id={job}"):
        page = html.unescape((await web.get(f"/queues/{address}")).text)
        assert '(hidden, because the name contains "invitation")' in page
    stored = (await queue.get(job)).errors[0]
    assert f"{stored}… (cut at {len(stored)} characters)" in page


async def test_an_error_says_that_some_dead_jobs_may_be_retried(
    web: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Queue, "retry_dead", Mock(side_effect=NoLeader("no leader")))
    page = await web.post("/queues/retry-dead", data={"name": "mails", "state": "dead"})
    assert "A part of the change may have been applied" in page.text


async def test_forms_change_only_the_dead_jobs_that_were_shown(
    site: httpx.AsyncClient, kv: KV
) -> None:
    queue, address = Queue(kv, "{mails}"), "/queues/jobs?name={mails}&state=dead"
    retried, seen, unseen = [await queue.put(name) for name in ("ann", "bob", "eve")]
    await fail(queue, 2)
    page = await site.get(address)
    await fail(queue, 1)
    assert await follow_pages(site, address, "job") == [[unseen, seen, retried]]
    assert await follow_pages(site, f"{address}&search=BOB", "job") == [[seen]]
    await queue.retry(retried)
    refused = await site.post("/queues/delete", data=hidden_fields(page, "/queues/delete")[1])
    assert "the job has changed" in refused.text
    await site.post("/queues/delete-dead", data=hidden_fields(page, "/queues/delete-dead")[0])
    assert [bool(await queue.get(job)) for job in (retried, seen, unseen)] == [True, False, True]


async def test_a_damaged_key_is_named(site: httpx.AsyncClient, kv: KV) -> None:
    job = await Queue(kv, "{mails}").put(1)
    for key, status in ((f"job:{job}", 200), ("place:ready:x", 400)):
        await kv.put(f"queue:{{mails}}:{key}", 1)
        page = await site.get("/queues/jobs?name={mails}")
        assert (page.status_code, key in page.text) == (status, True)
    await Queue(kv, "{sound}").put(1)
    listed = await site.get("/queues")
    assert (listed.status_code, "1 waiting in {sound}" in listed.text) == (200, True)
    (record,) = links(listed, "/record")
    await site.post(
        "/record/delete", data=hidden_fields(await site.get(record), "/record/delete")[0]
    )
    assert "1 waiting in {mails}" in (await site.get("/queues")).text


async def test_the_largest_and_the_paused_groups_are_shown(
    web: httpx.AsyncClient, memory: KV
) -> None:
    queue = Queue(memory, "q")
    ids = [await queue.put(1, group=group) for group in ("<b>", "a", "a")]
    await queue.pause("<b>")
    page = (await web.get("/queues/jobs?name=q")).text
    cells = re.sub("<[^>]*>", " ", page.partition('aria-label="Groups"')[2]).split()
    assert re.search(r"a 2 \S+ Pause &lt;b&gt; paused 1 \S+ Resume", " ".join(cells))
    assert "&lt;b&gt;" in (await web.get(f"/queues/job?name=q&id={ids[0]}")).text


async def test_a_group_lists_its_jobs_in_their_order(site: httpx.AsyncClient, kv: KV) -> None:
    queue = Queue(kv, "{q}")
    ids = [await queue.put(number, group="a:b") for number in range(4)]
    ids.append(await queue.put(4, group="a:b", delay=600))
    await fail(queue, 1)
    await take(queue, lease=600)
    await queue.cancel(ids[2])
    await queue.put(5, group="a")
    page = await site.get("/queues/jobs?name={q}&group=a:b")
    forms = hidden_fields(page, "/queues/delete")
    shown = [(form["id"], form["state"]) for form in forms]
    assert shown == [(ids[1], "running"), (ids[3], "waiting"), (ids[4], "delayed")]
    page = await site.post("/queues/delete", data=forms[1])
    assert [form["id"] for form in hidden_fields(page, "/queues/delete")] == [ids[1], ids[4]]
    assert (await site.get("/queues/jobs?name={q}&group=a&cursor=x")).status_code == 400


async def test_a_queue_says_that_it_has_not_compared_all_groups(
    web: httpx.AsyncClient, memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(statistics, "_PAGE_PLACES", 2)
    monkeypatch.setattr(statistics, "_MAX_GROUPS", 2)
    for group in "abczzz":
        await Queue(memory, "q").put(1, group=group)
    assert "A larger group or an older job may be" in (await web.get("/queues/jobs?name=q")).text
    assert "at least" in (await web.get("/queues")).text
    assert "3 jobs wait" in (await web.get("/queues/jobs?name=q&group=z")).text
