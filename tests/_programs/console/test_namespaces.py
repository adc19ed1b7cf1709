"""Each page stays in the namespace of its address."""

import asyncio
import html
import re
from dataclasses import replace
from unittest.mock import Mock

import httpx
import pytest

from kvorum import KV
from kvorum._programs.console.context import url_in
from kvorum._programs.console.monitor import Monitor
from kvorum._programs.console.namespace_list import NamespaceList
from kvorum._programs.console.records.values import Format
from kvorum.patterns import FeatureFlags, Lock, Queue
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.web.consoles import web_client

pytestmark = pytest.mark.slow


def addresses(page: httpx.Response) -> set[str]:
    found = re.findall(
        r'\b(?:href|action|data-address|data-health|data-live)="(/[^"]*)"', page.text
    )
    return {html.unescape(one) for one in found if not one.startswith(("/static/", "/switch"))}


async def test_no_link_or_form_leaves_the_namespace(memory: KV, web: httpx.AsyncClient) -> None:
    await memory.namespaces.create("shop")
    shop = memory.namespace("shop")
    await shop.put("user:1", 1)
    await shop.put("user:1", 2)
    await FeatureFlags(shop).edit("beta", lambda flag: flag, create=True)
    queue = Queue(shop, "mails")
    await queue.put(1)

    async def fail(_: object) -> None:
        raise RuntimeError

    await queue.run(fail, max_attempts=1, until_empty=True)
    waiting, pages = {"/ns/shop/"}, set[str]()
    async with Lock(shop, "backup"):
        seen = set(waiting)
        while waiting:
            page = await web.get(waiting.pop())
            assert page.status_code < 500, page.url
            assert [one for one in addresses(page) if not one.startswith("/ns/shop/")] == []
            pages.add(page.url.path.removeprefix("/ns/shop"))
            waiting |= addresses(page) - seen
            seen |= waiting
    assert pages >= {"/record/restore", "/flags/delete", "/queues/retry-dead", "/locks/line"}

    form = {"key": "new", "value": "1", "format": Format.JSON, "ttl": ""}
    created = await web.post("/ns/shop/record/new/", data=form)  # the router removes the slash
    assert created.url.path == "/ns/shop/record"
    assert (await shop.exists("new"), await memory.exists("new")) == (True, False)
    async with web_client(memory, read_only=True) as reading:
        assert (await reading.post("/ns/shop/record/new", data=form)).status_code == 403
        reading.cookies.clear()
        assert (await reading.get("/ns/shop/keys")).status_code == 401


@pytest.mark.parametrize(
    ("path", "status"),
    [("/ns/nope/keys", 404), ("/ns/Shop/keys", 404), ("/switch?to=/example.org", 400)],
)
async def test_a_wrong_name_is_an_error(web: httpx.AsyncClient, path: str, status: int) -> None:
    assert (await web.get(path)).status_code == status


async def test_evictions_are_shown(memory: KV) -> None:
    await memory.namespaces.create("pages", quota=1000, evict=True)
    await memory.namespace("pages").put("large", "x" * 1000)
    listed = NamespaceList()
    async with web_client(memory, namespaces=listed) as web, asyncio.timeout(DEADLINE_SECONDS):
        while ", 1 evicted" not in (await web.get("/namespaces")).text:
            await asyncio.sleep(0.05)
            await listed.look(memory, None)
        assert "Evicted" in (await web.get("/ns/pages/namespaces/placement")).text


async def test_the_pages_show_the_groups_of_each_store(kv: KV) -> None:
    await kv.put("user:7", 1)
    name, root, listed = kv.namespace_name, kv.namespace("default"), NamespaceList()
    await listed.look(root, None)
    async with web_client(root, namespaces=listed) as web:
        assert f'id="namespace-{name}"' in (await web.get("/namespaces")).text
        placement = (await web.get(url_in(name, "/namespaces/placement"))).text
        assert placement.count('<tr id="group-') == len(await kv.partitions())
        assert (await web.get(url_in(name, "/"))).status_code == 200
        found = await web.get("/switch", params={"to": name, "page": "Keys", "key": "user:7"})
        assert "user:" in found.text


async def test_a_node_without_replicas_is_listed(memory: KV) -> None:
    overview, listed = await memory.namespaces.overview(), NamespaceList()
    listed.overview = replace(overview, nodes=(replace(overview.nodes[0], name="new"),))
    async with web_client(memory, namespaces=listed, monitor=Monitor(Mock())) as web:
        assert 'id="node-new"' in (await web.get("/namespaces")).text


async def test_a_page_that_needs_one_partition_offers_all(
    memory: KV, web: httpx.AsyncClient
) -> None:
    await memory.namespaces.create("cache", partitions=2)
    page = await web.get("/ns/cache/queues/jobs?name=a")
    assert addresses(page) >= {f"/ns/cache/{number}/queues/jobs?name=a" for number in (0, 1)}
    form = {"name": "a", "state": "dead", "revision": 1}
    refused = (await web.post("/ns/cache/queues/delete-dead", data=form)).text
    assert ("the switch Namespace" in refused, "kv." in refused) == (True, False)
