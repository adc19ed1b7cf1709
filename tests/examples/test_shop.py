"""The bookshop over HTTP: what users do, and input that is refused."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import httpx
import pytest
from fastapi import FastAPI

import kvorum
from examples.shop import passwords
from examples.shop.web import create_app
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.web.shop import running_shop

pytestmark = pytest.mark.slow

OWN = "http://127.0.0.1:8000"  # of an application in this process, which has no socket
PASSWORD = "correct horse battery"
GENJI = "/books/the-tale-of-genji"  # the shop has one copy of it


class Visitor:
    """A user with a browser that sends forms and keeps cookies."""

    def __init__(self, client: httpx.AsyncClient) -> None:
        self.client = client

    async def see(self, path: str) -> str:
        answer = await self.client.get(path)
        assert answer.status_code == 200, answer.text
        return answer.text

    async def send(self, path: str, **fields: str) -> httpx.Response:
        origin = str(self.client.base_url).rstrip("/")
        return await self.client.post(path, data=fields, headers={"Origin": origin})

    async def sign_up(self, name: str, **more: str) -> httpx.Response:
        email = f"{re.sub('[^a-z]', '', name.lower())}@example.org"
        return await self.send("/signup", name=name, email=email, password=PASSWORD, **more)

    async def order(self, path: str) -> str:
        """The id of the order form on the page of a book."""
        found = re.search(r'name="order" value="([^"]+)"', await self.see(path))
        assert found
        return found[1]


@asynccontextmanager
async def visitor(shop: str | FastAPI) -> AsyncIterator[Visitor]:
    """`shop` is the address of a process, or an application in this process."""
    address, transport = (shop, None) if isinstance(shop, str) else (OWN, httpx.ASGITransport(shop))
    async with httpx.AsyncClient(base_url=address, transport=transport, timeout=30) as client:
        yield Visitor(client)


def number(name: str, page: str) -> int:
    found = re.search(rf'id="{name}">(\d+)<', page)
    assert found, page
    return int(found[1])


async def test_users_sign_up_buy_and_log_out(shop: str) -> None:
    async with visitor(shop) as ann, visitor(shop) as bob, visitor(shop) as nobody:
        # Ann is the first user, and therefore owns the shop. The markup in her name is escaped.
        answer = await ann.sign_up("<b>Ann</b>")
        assert (answer.status_code, answer.headers["Location"]) == (303, "/account")
        account = await ann.see("/account")
        assert "&lt;b&gt;Ann&lt;/b&gt;" in account
        assert "<b>Ann" not in account
        assert (await nobody.sign_up("b ann b")).status_code == 409
        assert (await nobody.client.get("/account")).headers["Location"] == "/login"

        # Bob signs up with an invitation, and does not own the shop.
        answer = await ann.send("/account/invite")
        link = re.search(
            r"/signup\?invitation=([\w-]+)<", await ann.see(answer.headers["Location"])
        )
        assert link
        assert "&lt;b&gt;Ann&lt;/b&gt; invites you" in await bob.see(
            f"/signup?invitation={link[1]}"
        )
        await bob.sign_up("Bob", invitation=link[1])
        assert "invited by &lt;b&gt;Ann" in await bob.see("/members")
        assert (await bob.client.get("/desk")).status_code == 403
        assert (await bob.send("/desk/picks", percentage="100")).status_code == 403

        # Both want to buy the only copy of a book. A form that is sent twice buys one copy.
        assert (await nobody.send(f"{GENJI}/buy", order="1")).headers["Location"] == "/login"
        orders = {one: await one.order(GENJI) for one in (ann, bob)}
        answers = await asyncio.gather(
            *(one.send(f"{GENJI}/buy", order=order) for one, order in orders.items())
        )
        went = sorted(answer.headers["Location"] for answer in answers)
        assert went == ["/account", f"{GENJI}?sold_out=1"]
        assert "Sold out" in await ann.see(GENJI)
        order = await bob.order("/books/kindred")
        for _ in range(3):
            await bob.send("/books/kindred/buy", order=order)
        page = await bob.see("/books/kindred")
        assert (number("left", page), number("views", page)) == (8, 2)
        async with asyncio.timeout(DEADLINE_SECONDS):
            while "<small>packed" not in await bob.see("/account"):  # noqa: ASYNC110 - sets no event
                await asyncio.sleep(0.05)

        # A new book appears at once, although the list is cached. So does the pick of the day.
        assert "Ficciones" not in await bob.see("/")
        lines = "Ficciones; Jorge Luis Borges; 9; 2\n<i>; &; 1.5; 1"
        answer = await ann.send("/desk/books", books=lines)
        assert answer.headers["Location"] == "/desk?taken=2"
        home = await bob.see("/")
        assert "Ficciones" in home
        assert "&lt;i&gt;" in home
        answer = await ann.send("/desk/books", books="Ulysses; James Joyce; ?; 1")
        assert (answer.status_code, "line 1" in answer.text) == (422, True)
        assert 'id="pick"' not in home
        await ann.send("/desk/picks", percentage="100")
        assert 'id="pick"' in await bob.see("/")
        await ann.send("/desk/picks", percentage="0")
        assert 'id="pick"' not in await bob.see("/")

        # Ann logs in from another browser, ends that session from the first one, and logs out.
        async with visitor(shop) as elsewhere:
            await elsewhere.send("/login", email=" BANNB@example.org", password=PASSWORD)
            assert "Bought" in await elsewhere.see("/account")
            [end] = re.findall(r'action="(/account/sessions/[^"]+/end)"', await ann.see("/account"))
            await ann.send(end)
            assert (await elsewhere.client.get("/account")).status_code == 303
        token = ann.client.cookies["session"]
        await ann.send("/logout")
        ann.client.cookies.set("session", token)
        assert (await ann.client.get("/account")).status_code == 303


@pytest.mark.slow
async def test_forms_invalid_requests_and_long_lists(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first user owns the shop. Cheap hashes save seconds, because many users sign up."""
    monkeypatch.setattr(passwords, "_COST", {"n": 2, "r": 1, "p": 1})
    async with kvorum.open("memory:") as kv:
        shop = create_app(kv, secure_cookies=False)
        async with shop.router.lifespan_context(shop):
            await check_that_a_form_keeps_its_input_after_an_error(shop)
            await check_that_invalid_requests_are_refused(shop)
            await check_that_members_are_listed_in_pages(shop)


async def check_that_invalid_requests_are_refused(shop: FastAPI) -> None:
    async with visitor(shop) as eve:
        cross_site: list[dict[str, str]] = [
            {"Origin": "https://evil.example"},
            {"Origin": "null"},
            {"Sec-Fetch-Site": "cross-site", "Origin": OWN},
            {"Sec-Fetch-Site": "same-site"},
        ]
        for headers in cross_site:
            answer = await eve.client.post("/logout", headers=headers)
            assert answer.status_code == 403
        for cookie in ("x", "A" * 64, "%", "ü"):
            made_up = [(b"cookie", f"session={cookie}".encode())]
            assert (await eve.client.get("/", headers=made_up)).status_code == 200
        assert (await eve.client.get("/books/none")).status_code == 404
        assert (await eve.client.get("/nothing")).status_code == 404
        assert (await eve.send("/login")).status_code == 422
        await eve.sign_up("eve")
        assert (await eve.client.get("/members?after=xyz")).headers["Location"] == "/members"
        tries = [
            await eve.send("/login", email="carol@example.org", password="guess") for _ in range(6)
        ]
        assert [one.status_code for one in tries] == [403] * 5 + [429]
        assert 0 < int(tries[5].headers["Retry-After"]) <= 300


async def check_that_a_form_keeps_its_input_after_an_error(shop: FastAPI) -> None:
    async with visitor(shop) as ann:
        # After the login, the visitor returns to the book.
        assert (await ann.send(f"{GENJI}/buy", order="1")).headers["Location"] == "/login"
        short = await ann.send("/signup", name="Ann", email="ann@example.org", password="short")
        assert short.status_code == 422
        assert 'value="Ann"' in short.text
        assert 'value="ann@example.org"' in short.text
        assert (await ann.sign_up("Ann")).headers["Location"] == GENJI
        # This happens only once.
        await ann.send("/logout")
        failed = await ann.send("/login", email="ann@example.org", password="wrong")
        assert failed.status_code == 403
        assert 'value="ann@example.org"' in failed.text
        answer = await ann.send("/login", email="ann@example.org", password=PASSWORD)
        assert answer.headers["Location"] == "/account"
        # The page for an unknown address shows who is logged in.
        for path in ("/books/none", "/nothing"):
            answer = await ann.client.get(path)
            assert (answer.status_code, "Log out" in answer.text) == (404, True)
        for line in ("A; B; 1; -1", "A; B; -1; 1", "A; B; NaN; 1", "?; B; 1; 1"):
            answer = await ann.send("/desk/books", books=line)
            assert (answer.status_code, "line 1 is not" in answer.text) == (422, True)


async def check_that_members_are_listed_in_pages(shop: FastAPI) -> None:
    names = [f"Member {letter}" for letter in "abcdefghijk"]
    async with AsyncExitStack() as stack:
        visitors = [await stack.enter_async_context(visitor(shop)) for _ in names]
        for one, name in zip(visitors, names, strict=True):
            await one.sign_up(name)
        first = await visitors[0].see("/members")
        following = re.search(r'id="next" href="([^"]+)"', first)
        assert following
        second = await visitors[0].see(following[1])
        assert 'id="next"' not in second
        found = re.findall(r"Member [a-k]", first.split("<main>")[1]) + re.findall(
            r"Member [a-k]", second.split("<main>")[1]
        )
        assert set(names) <= set(found)


@pytest.mark.slow
@pytest.mark.cluster
async def test_two_processes_are_one_shop(three_nodes: LocalCluster, tmp_path: Path) -> None:
    target = three_nodes.target
    async with (
        running_shop(target, tmp_path / "1.log") as one,
        running_shop(target, tmp_path / "2.log") as other,
        visitor(one) as here,
        visitor(other) as there,
    ):
        await here.sign_up("Dora")
        there.client.cookies.set("session", here.client.cookies["session"])
        assert "Dora" in await there.see("/account")
        views = number("views", await here.see("/books/invisible-cities"))
        assert number("views", await there.see("/books/invisible-cities")) == views + 1
