"""Fixtures for the tests of the console.

Tests of pages use `site`, a client of a console for the store `kv`. They run on each of `KINDS`.
Tests that do not depend on the kind of store use `web` and `memory`. Tests with a browser use
`visit` and `store`. They share the browser and its event loop, so their files need:

    pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any

import httpx
import pytest
import pytest_asyncio

import kvorum
from kvorum import KV
from tests.conformance import stores
from tests.conformance.combinations import Combination
from tests.conformance.servers import Servers
from tests.support.folders import shared_by_folder
from tests.support.web.consoles import GuardedCluster, console_of, guarded_cluster, web_client

if TYPE_CHECKING:
    from playwright.async_api import Browser

    from tests.support.web.browser import Visit

KINDS = [
    pytest.param(("memory", "named"), id="namespace"),
    pytest.param(("memory", "partitioned"), id="partitioned", marks=pytest.mark.slow),
    pytest.param(("owner", "default"), id="directory", marks=pytest.mark.slow),
    pytest.param(("cluster", "default"), id="cluster", marks=pytest.mark.slow),
]


@pytest.fixture
def servers(request: pytest.FixtureRequest) -> Servers:
    return shared_by_folder(request, Servers)


@pytest.fixture(params=KINDS)
async def kv(request: pytest.FixtureRequest, servers: Servers) -> AsyncIterator[KV]:
    """A store without keys. The cluster has the revisions and the history of earlier tests."""
    combination = Combination(*request.param, "async")
    target = await asyncio.to_thread(servers.target, combination.kind)
    store = await stores.create(combination, target)
    try:
        yield store.kv
        await stores.clear(store)
    finally:
        await stores.close(store)


@pytest.fixture
async def site(kv: KV) -> AsyncIterator[httpx.AsyncClient]:
    """A path that does not begin with /ns/ is in the namespace of `kv`."""

    async def select_namespace(request: httpx.Request) -> None:
        if kv.namespace_name != "default" and not request.url.path.startswith("/ns/"):
            request.url = request.url.copy_with(path=f"/ns/{kv.namespace_name}{request.url.path}")

    async with web_client(kv.namespace("default")) as client:
        client.event_hooks["request"].append(select_namespace)
        yield client


@pytest.fixture
async def memory() -> AsyncIterator[KV]:
    async with kvorum.open("memory:") as kv:
        yield kv


@pytest.fixture
async def web(memory: KV) -> AsyncIterator[httpx.AsyncClient]:
    async with web_client(memory) as client:
        yield client


@pytest.fixture(scope="module")
def guarded(request: pytest.FixtureRequest) -> GuardedCluster:
    """A cluster with access control. A test that stops nodes has to start them again."""
    return shared_by_folder(request, guarded_cluster)


@pytest_asyncio.fixture(loop_scope="module")
async def store(guarded: GuardedCluster) -> AsyncIterator[KV]:
    """The cluster without keys, as the administrator."""
    async with guarded.emptied() as kv:
        yield kv


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Browser]:
    from tests.support.web.browser import chromium  # noqa: PLC0415 - playwright is optional

    async with chromium() as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def visit(browser: Browser, guarded: GuardedCluster) -> AsyncIterator[Visit]:
    """`await visit("/keys", user="reader", read_only=True)` starts a console and opens a page.

    With `kv`, the console shows this store instead of the cluster.
    """
    from tests.support.web.browser import DESKTOP, Tab  # noqa: PLC0415 - playwright is optional

    tabs: list[Tab] = []

    async def open_tab(
        path: str,
        user: str = "administrator",
        kv: KV | None = None,
        has_touch: bool = False,
        **options: Any,
    ) -> Tab:
        console = guarded.console(user, **options) if kv is None else console_of(kv, **options)
        address = await stack.enter_async_context(console)
        context = await browser.new_context(
            base_url=address.origin, viewport=DESKTOP, has_touch=has_touch
        )
        stack.push_async_callback(context.close)
        tab = Tab(await context.new_page(), address.origin)
        tabs.append(tab)
        await tab.page.goto(f"{path}{'&' if '?' in path else '?'}token={address.secret.token}")
        return tab

    async with AsyncExitStack() as stack:
        yield open_tab
    assert [complaint for tab in tabs for complaint in tab.complaints] == []
