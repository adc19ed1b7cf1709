"""Logins and log-outs that only change fields of `request.session`."""

import asyncio
import contextvars
from datetime import timedelta
from random import Random
from uuid import uuid4

import httpx
import pytest
from starlette.middleware import sessions
from starlette.requests import Request
from starlette.responses import JSONResponse

import kvorum
from kvorum.integrations.starlette import SessionMiddleware
from kvorum.patterns import SessionStore
from tests.integrations.asgi import client_of
from tests.support.client import log_clock

stop_clock = log_clock.stop_clock

LOG_OUTS = {
    "clear": lambda request: request.session.clear(),
    "pop": lambda request: request.session.pop("user"),
    "none": lambda request: request.session.update(user=None),
    "logout": lambda request: request.state.session.logout(),
}


def sets(**fields):
    return lambda request: request.session.update(fields)


class Browser:
    """Sends requests that run the given views. A test decides when a response arrives."""

    def __init__(self, middleware=SessionMiddleware, cookies=None, **options):
        self.middleware, self.cookies, self.options = middleware, httpx.Cookies(cookies), options

    def copy(self):
        return Browser(self.middleware, self.cookies, **self.options)

    async def send(self, *views):
        async def app(scope, receive, send):
            for view in views:
                if asyncio.iscoroutine(result := view(Request(scope))):
                    await result
            await JSONResponse(scope["session"])(scope, receive, send)

        async with client_of(self.middleware(app, **self.options)) as client:
            client.cookies = self.cookies
            return await client.get("/")

    def receive(self, response):
        self.cookies.extract_cookies(response)
        return response.raise_for_status().json()

    async def get(self, *views):
        return self.receive(await self.send(*views))


@pytest.fixture
async def kv():
    async with kvorum.open("memory:") as root:
        await root.namespaces.create("shop", quota=2_000_000, partitions=2)
        yield root.namespace("shop")


@pytest.fixture
def store(kv):
    return SessionStore(kv, name="{a}", ttl=1800)


@pytest.fixture
async def browser(store):
    browser = Browser(store=store, request_session=True, user_field="user")
    await browser.get(sets(cart=1))
    return browser


@pytest.fixture
def wait(kv, stop_clock):
    async def wait(seconds):
        stop_clock(await log_clock.log_time(kv) + timedelta(seconds=seconds))

    return wait


async def test_views_have_the_same_results_as_with_starlette(store):
    def nested(request):
        request.session.setdefault("seen", []).append((1, {2: 3}))
        if hasattr(sessions, "Session"):  # since Starlette 1
            request.session.mark_modified()

    async def results(browser):
        found = []
        for views in (
            [sets(state="123")],
            [lambda request: request.session.pop("state"), sets(user="ann")],
            [nested],
            [nested],
            [sets(cart={42: 1, None: 2, 1.5: 3, True: 4})],
            [lambda request: request.session.update({7: "seven"})],
            [LOG_OUTS["pop"]],
            [sets(user="bob")],
            [LOG_OUTS["clear"], sets(user="eve")],
            [LOG_OUTS["clear"]],
            [sets(user="joe")],
        ):
            earlier, user = browser.copy(), (await browser.get()).get("user")
            found += [await browser.get(*views), await browser.get(), list(browser.cookies)]
            assert (await earlier.get()).get("user") in (user, None)
        return found

    expected = await results(Browser(sessions.SessionMiddleware, secret_key="test"))
    assert await results(Browser(store=store, request_session=True, user_field="user")) == expected


@pytest.mark.parametrize("how", LOG_OUTS)
@pytest.mark.parametrize(("more", "status"), [({}, 200), ({"message": "bye"}, 503)])
async def test_a_full_store_allows_a_log_out(kv, browser, how, more, status):
    await browser.get(sets(user="ann"))
    await kv.put("{a}", Random(1).randbytes(1_000_000), type="bytes")
    assert (await browser.send(LOG_OUTS[how], sets(**more))).status_code == status
    assert (await browser.get()).get("user") is None


@pytest.mark.parametrize("first", [[], [LOG_OUTS["clear"]]], ids=["same session", "new session"])
@pytest.mark.parametrize("late", [{"theme": "dark"}, {"role": "admin"}, "clear", "logout"], ids=str)
async def test_a_token_from_before_a_login_has_no_power(browser, first, late):
    browser.options["login_fields"] = ["role"]
    earlier = browser.copy()
    expected = await browser.get(*first, sets(user="ann"))
    assert await earlier.get() == {}
    if isinstance(late, dict):
        assert await earlier.get(sets(**late)) == await earlier.get() == late
    else:
        assert "set-cookie" not in (await earlier.send(LOG_OUTS[late])).headers
    assert await browser.get() == expected


async def test_only_login_fields_replace_the_token_and_the_id_stays(browser, store):
    browser.options["login_fields"] = ["role"]
    session = await store.get(browser.cookies["session"])
    assert not (await browser.send(sets(cart=2))).cookies
    for view in sets(user="ann"), sets(role="admin"), sets(role=False), LOG_OUTS["pop"]:
        token = browser.cookies["session"]
        await browser.get(view)
        assert await store.get(token) is None
        assert (await store.get(browser.cookies["session"])).id == session.id


@pytest.mark.parametrize(
    "log_in", [sets(user="ann"), lambda request: request.state.session.login("ann")]
)
async def test_a_double_click_on_a_login_keeps_the_cart(browser, log_in):
    await browser.get(lambda _: browser.send(log_in), log_in)
    assert await browser.get() == {"cart": 1, "user": "ann"}


async def test_a_late_renewal_does_not_undo_a_login(browser, wait):
    browser.options["max_age"] = 1800
    await wait(200)
    assert "Max-Age=1800" in (await browser.send()).headers["Set-Cookie"]
    await wait(200)
    await browser.get(lambda _: browser.get(sets(user="ann")))
    assert await browser.get() == {"cart": 1, "user": "ann"}


async def test_a_replayed_cookie_sees_the_count_of_attempts(browser):
    def count(request):
        request.session["attempts"] = request.session.get("attempts", 0) + 1

    assert [(await browser.send(count)).json()["attempts"] for _ in range(3)] == [1, 2, 3]


async def test_a_login_from_before_the_option_gets_its_user(named, store):
    named.cookies["session"], _ = await store.create(data={"user": "ann"})
    await named.get(user_is("ann"))
    assert await store.destroy_all("ann") == 1


def user_is(expected):
    def view(request):
        assert request.state.session.user == expected

    return view


@pytest.fixture
def named(store):
    return Browser(store=store, request_session=True, user_field="user")


@pytest.mark.parametrize("options", [{}, {"user_field": False, "login_fields": ["user"]}])
@pytest.mark.parametrize("first", [[], [sets(state="123")]], ids=["password", "OAuth"])
async def test_a_login_works_after_a_double_click_on_log_out(browser, store, options, first):
    browser.options |= options
    await browser.send(LOG_OUTS["clear"])
    await browser.get(LOG_OUTS["clear"])
    expected = await browser.get(*first) | {"user": "ann"}
    await browser.get(sets(user="ann"))
    assert await browser.get() == expected
    assert (await store.get(browser.cookies["session"])).data == expected


async def test_a_change_after_a_lost_login_gets_a_session(browser):
    await browser.send(LOG_OUTS["clear"], sets(user="ann"))
    await browser.get(sets(state="123"))
    assert await browser.get() == {"state": "123"}


@pytest.mark.parametrize("how", LOG_OUTS)
async def test_a_login_that_overlaps_a_log_out_reaches_the_browser(named, how):
    await named.get(sets(user="ann"))
    await named.get(lambda _: named.get(LOG_OUTS[how]), sets(user="bob"))
    assert await named.get(user_is("bob")) == {"user": "bob"}


@pytest.mark.parametrize("user", ["ann", 42, uuid4()], ids=["text", "integer", "UUID"])
@pytest.mark.parametrize("before", [{}, {"cart": 1}, {"user": "bob"}])
@pytest.mark.parametrize("how", ["dict", "login", "update"])
@pytest.mark.slow
async def test_destroy_all_ends_a_login_in_the_user_field(named, store, user, before, how):
    value = user if isinstance(user, int) else str(user)

    async def log_in(request):
        match how:
            case "dict":
                request.session["user"] = value
            case "login":
                await request.state.session.login(user)
                assert request.session["user"] == value
            case "update":
                await request.state.session.update({"user": value})

    await named.get(sets(**before))
    earlier = named.copy()
    await named.get(log_in)
    assert [session.user for session in await store.of_user(user)] == [str(user)]
    assert not await store.of_user("bob")
    assert (await earlier.get()).get("user") != "bob"
    assert await store.destroy_all(user) == 1
    assert await named.get() == {}


@pytest.mark.parametrize(
    "log_in", [sets(user="ann"), lambda request: request.state.session.login("ann")]
)
@pytest.mark.parametrize(
    "log_out", [*LOG_OUTS.values(), lambda request: request.state.session.update(remove=["user"])]
)
async def test_a_log_out_removes_the_user_also_in_a_full_store(kv, named, store, log_in, log_out):
    await named.get(log_in)
    await kv.put("{a}", Random(1).randbytes(1_000_000), type="bytes")
    await named.get(log_out)
    assert not await store.of_user("ann")
    await named.get(user_is(None))


async def test_a_session_without_the_user_field_keeps_its_user(named, store):
    named.cookies["session"], _ = await store.create("ann")
    await named.get(sets(cart=1))
    await named.get(user_is("ann"))
    assert await store.destroy_all("ann") == 1


@pytest.mark.parametrize("value", [{"name": "ann"}, True, 1.5])
async def test_the_user_field_must_name_a_user(named, store, value):
    with pytest.raises(kvorum.InvalidArgument, match=r"'user' .* must be str, int or UUID"):
        await named.get(sets(user=value))
    named.cookies["session"], _ = await store.create(data={"user": value})
    assert await named.get(user_is(None), sets(a=1)) == {"user": value, "a": 1}


@pytest.mark.parametrize(
    "options", [{"user_field": "user"}, {"user_field": ["user"], "request_session": True}]
)
def test_a_user_field_that_cannot_work_is_refused(store, options):
    with pytest.raises(kvorum.InvalidArgument, match="user_field"):
        SessionMiddleware(None, store=store, **options)


@pytest.mark.parametrize("fields", [{}, {"notice": 1}, {"role": "admin"}])
@pytest.mark.parametrize("how", ["item", "update"])
async def test_the_same_user_can_log_in_again_after_destroy_all(named, store, fields, how):
    def log_in(request):
        if how == "item":
            request.session["user"] = "ann"
        else:
            request.session.update(user="ann")

    await named.get(sets(user="ann", role="admin", cart=1))
    stolen = named.copy()
    await named.get(lambda _: store.destroy_all("ann"), log_in, sets(**fields))
    assert await named.get(user_is("ann")) == {"user": "ann", **fields}
    assert await stolen.get() == {}
    await named.get(lambda _: store.destroy_all("ann"), sets(notice=2))
    assert await named.get() == {}


async def test_setting_the_same_user_before_destroy_all_is_no_login(named, store):
    await named.get(sets(user="ann"))
    await named.get(sets(user="ann", seen=1), lambda _: store.destroy_all("ann"))
    assert await named.get() == {}
    assert not await store.of_user("ann")


async def test_setting_the_same_user_does_not_undo_the_log_out_of_another_request(named, store):
    async def log_out_elsewhere(_):
        await asyncio.create_task(store.destroy_all("ann"), context=contextvars.Context())

    await named.get(sets(user="ann"))
    await named.get(log_out_elsewhere, sets(user="ann"))
    assert await named.get() == {}
    assert not await store.of_user("ann")


async def test_setting_the_same_user_in_a_valid_session_writes_nothing(kv, named):
    await named.get(sets(user="ann"))
    await named.get()
    revision = await kv.partition("{a}").revision()
    assert "set-cookie" not in (await named.send(sets(user="ann"))).headers
    assert await kv.partition("{a}").revision() == revision


@pytest.mark.parametrize(
    "log_out", [sets(user=""), lambda request: request.state.session.update({"user": ""})]
)
async def test_an_empty_user_is_a_log_out_for_all_tokens(named, store, log_out):
    await named.get(sets(user="ann", cart=1))
    earlier = named.copy()
    await named.get(log_out)
    assert await named.get(user_is(None)) == {"user": "", "cart": 1}
    assert not (await earlier.get(user_is(None))).get("user")
    assert not await store.of_user("ann")


async def test_an_empty_user_logs_out_also_in_a_full_store(kv, named, store):
    await named.get(sets(user="ann"))
    await kv.put("{a}", Random(1).randbytes(1_000_000), type="bytes")
    assert (await named.send(sets(user=""))).status_code == 200
    assert await named.get(user_is(None)) == {}
    assert not await store.of_user("ann")


async def test_the_other_sessions_end_also_in_a_full_store(kv, store):
    _, session = await store.create("ann")
    for _ in range(150):
        await store.create("ann")
    await kv.put("{a}", Random(1).randbytes(1_000_000), type="bytes")
    assert await store.destroy_all("ann", keep=session.id) == 150
