"""Logins and log-outs that only change fields of `request.session`."""

import asyncio
import contextvars
from datetime import timedelta
from itertools import permutations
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
    browser = Browser(store=store, request_session=True, user_field=False)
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
    assert await results(Browser(store=store, request_session=True, user_field=False)) == expected


@pytest.mark.parametrize("slow", ["neither", "login", "other"])
@pytest.mark.parametrize(
    "view",
    [
        sets(theme="dark"),
        lambda request: request.state.session.update(lambda data: {"copy": dict(data)}),
        lambda request: request.state.session.rotate(),
        lambda request: request.state.session.login("bob"),
    ],
)
@pytest.mark.slow
async def test_an_earlier_token_never_gains_a_login(browser, store, wait, slow, view):
    other, log_in = browser.copy(), sets(user="ann")
    if slow == "login":
        await browser.get(lambda _: other.get(view), log_in)
    elif slow == "other":
        await other.get(lambda _: browser.get(log_in), view)
    else:
        await browser.get(log_in)
    for seconds in 0, 61:
        await wait(seconds)
        await browser.get()
        session = await store.get(other.cookies["session"])  # as earlier releases read it
        assert "ann" not in str(
            [session and session.data, await other.get(view), await other.get()]
        )


@pytest.mark.parametrize("order", list(permutations(range(3))))
@pytest.mark.parametrize("first", ["user", "a"])
@pytest.mark.slow
async def test_concurrent_changes_stay_in_any_order(browser, store, wait, order, first):
    names = [first, *sorted({"user", "a", "b"} - {first})]
    responses = [await browser.send(sets(**{name: 1})) for name in names]
    expected = {"cart": 1}
    for number in order:
        browser.receive(responses[number])
        expected[names[number]] = 1
        on_its_way = browser.copy()
        assert await browser.get() == await on_its_way.get() == expected
    await browser.get(sets(b=2))
    await wait(61)
    assert await browser.get() == expected | {"b": 2}
    assert (await store.get(browser.cookies["session"])).data == expected | {"b": 2}


async def test_a_burst_keeps_its_changes_and_leaves_one_cookie(browser):
    await asyncio.gather(*(browser.get(sets(**{str(n): n})) for n in range(20)))
    assert len(await browser.get()) == 21
    assert list(browser.cookies) == ["session"]


async def test_a_request_keeps_its_changes_after_its_token_has_ended(browser, wait):
    earlier = browser.copy()
    await browser.get(
        lambda _: browser.get(sets(user="ann")),
        lambda _: browser.get(),
        lambda _: wait(60),
        lambda request: request.state.session.update({"a": 1}),
        sets(b=2),
    )
    assert await earlier.get() == {}
    assert await browser.get() == {"cart": 1, "user": "ann", "a": 1, "b": 2}


async def test_a_lost_response_loses_only_its_change(browser, store, wait):
    await browser.send(sets(lost=1))
    for _ in range(3):
        await wait(1000)
        assert await browser.get() == {"cart": 1}
    await browser.get(sets(a=1))
    assert (await store.get(browser.cookies["session"])).data == {"cart": 1, "a": 1}


@pytest.mark.parametrize(
    "views",
    [
        [lambda request: request.state.session.login("ann", {"user": "ann"})],
        [lambda request: request.state.session.rotate(), sets(user="ann")],
        [LOG_OUTS["clear"], sets(user="ann", cart=1)],
    ],
)
async def test_a_late_token_does_not_undo_a_login(browser, views):
    late = await browser.send(sets(a=1))
    await browser.get(*views)
    browser.receive(late)
    assert await browser.get() == await browser.get() == {"cart": 1, "user": "ann"}
    del browser.cookies["session.~"]
    assert await browser.get() == {"cart": 1, "user": "ann"}
    assert list(browser.cookies) == ["session"]


@pytest.mark.parametrize("options", [{}, {"user_field": "user"}])
async def test_a_late_renewal_does_not_undo_a_login(browser, wait, options):
    browser.options |= {"max_age": 1800, **options}
    await wait(200)
    renewal = await browser.send()
    assert "Max-Age=1800" in renewal.headers["Set-Cookie"]
    await browser.get(sets(user="ann"))
    await browser.get()
    browser.receive(renewal)
    await browser.get()
    await wait(61)
    response = await browser.send()
    assert (response.json()["user"], response.cookies) == ("ann", {})


@pytest.mark.parametrize("how", LOG_OUTS)
@pytest.mark.parametrize("who", [0, 1], ids=["earlier token", "current token"])
async def test_a_log_out_ends_the_login_of_all_tokens(browser, how, who):
    await browser.get(sets(user="ann"))
    earlier = browser.copy()
    await browser.get(sets(a=1))
    await earlier.get(sets(user="ann, late"))
    holders = [earlier, browser.copy()]
    await browser.get(lambda _: holders[who].copy().get(LOG_OUTS[how]), sets(user="ann, slow"))
    assert (await browser.get()).get("user") is None
    await browser.get(sets(user="bob"))
    assert [(await holder.get()).get("user") for holder in holders] == [None, None]


@pytest.mark.parametrize("end", [SessionStore.destroy, SessionStore.rotate])
async def test_another_service_ends_earlier_tokens(browser, store, end):
    token = (await browser.send(sets(a=1))).cookies["session"]
    await end(store, token)
    assert await browser.get() == {}


@pytest.mark.parametrize("how", LOG_OUTS)
@pytest.mark.parametrize(("more", "status"), [({}, 200), ({"message": "bye"}, 503)])
async def test_a_full_store_allows_a_log_out(kv, browser, how, more, status):
    await browser.get(sets(user="ann"))
    await kv.put("{a}", Random(1).randbytes(1_000_000), type="bytes")
    assert (await browser.send(LOG_OUTS[how], sets(**more))).status_code == status
    assert (await browser.get()).get("user") is None


async def test_only_named_login_fields_replace_the_token(browser):
    browser.options["login_fields"] = ["user"]
    assert not (await browser.send(sets(cart=2))).cookies
    assert (await browser.send(sets(user="ann"))).cookies
    assert await browser.get() == {"cart": 2}


async def test_with_only_login_fields_an_earlier_token_shares_nothing(browser):
    browser.options["login_fields"] = ["user"]
    earlier = browser.copy()
    await browser.get(sets(user="ann", email="ann@shop.test"))
    await browser.get(sets(csrf="secret"))
    assert await earlier.get() == {"cart": 1}
    await earlier.get(sets(csrf="known"))
    data = await browser.get()
    assert (list(data), data["csrf"]) == (["cart", "user", "email", "csrf"], "secret")


async def test_an_invalid_history_ends_only_earlier_tokens(kv, browser):
    response = await browser.send(sets(a=1))
    await kv.put(f"{{a}}:{response.cookies['session'][:16]}:tokens", {"copies": 5})
    assert await browser.get() == {}
    browser.receive(response)
    await browser.get(sets(b=2))
    assert await browser.get() == {"cart": 1, "a": 1, "b": 2}


async def test_a_delayed_request_stays_logged_in_while_a_page_writes(kv, browser):
    await browser.get(sets(user="ann", profile="x" * 4000))
    delayed = browser.copy()
    for number in range(30):
        await browser.get(sets(last_seen=number))
    assert (await delayed.get(sets(a=1))).keys() == {"cart", "user", "profile", "a"}
    history = await kv.get(f"{{a}}:{browser.cookies['session'][:16]}:tokens", type="bytes")
    assert len(history.value) < 12_000


async def test_a_function_with_an_earlier_token_loses_no_update(browser):
    def add(request):
        return request.state.session.update(lambda data: {"cart": data["cart"] + 1})

    earlier = browser.copy()
    await browser.get(sets(last_seen=1))
    await browser.get(add)
    await earlier.get(add)
    assert [(await one.get())["cart"] for one in (browser, earlier)] == [3, 2]


async def test_a_subclass_sees_the_reads_and_writes_of_all_tokens(kv):
    class Checked(SessionStore):
        banned = "nobody"

        async def refresh(self, token):
            session = await super().refresh(token)
            return None if session is None or session.data.get("user") == self.banned else session

        async def update(self, token, fields, known, *, remove):
            lower = {name: value.lower() for name, value in fields.items()}
            await super().update(token, lower, remove=remove)
            return await super().update(token, checked=True)

    store = Checked(kv, name="{a}", ttl=1800)
    browser = Browser(store=store, request_session=True, user_field=False)
    await browser.get(sets(user="ann"))
    earlier = browser.copy()
    await browser.get(sets(user="BOB"))
    await earlier.get(sets(a="A"))
    await earlier.get(lambda request: request.state.session.update({"b": "B"}))
    assert await browser.get() == {"user": "bob", "b": "b", "checked": True}
    assert await earlier.get() == {"user": "ann", "a": "a", "b": "b", "checked": True}
    store.banned = "ann"
    assert await earlier.get() == {}


def user_is(expected):
    def view(request):
        assert request.state.session.user == expected

    return view


@pytest.fixture
def named(store):
    return Browser(store=store, request_session=True, user_field="user")


@pytest.mark.parametrize("options", [{}, {"login_fields": ["user"]}, {"user_field": "user"}])
@pytest.mark.parametrize("first", [[], [sets(state="123")]], ids=["password", "OAuth"])
async def test_a_login_works_after_a_double_click_on_log_out(browser, store, options, first):
    browser.options |= options
    await browser.send(LOG_OUTS["clear"])
    await browser.get(LOG_OUTS["clear"])
    expected = await browser.get(*first) | {"user": "ann"}
    await browser.get(sets(user="ann"))
    assert await browser.get() == expected
    assert (await store.get(browser.cookies["session"])).data == expected


@pytest.mark.parametrize("options", [{}, {"user_field": "user"}])
async def test_a_change_with_a_retired_token_does_not_undo_a_login(browser, options):
    browser.options |= options
    delayed = browser.copy()
    await browser.get(LOG_OUTS["clear"], sets(user="ann"))
    browser.receive(await delayed.send(sets(last_seen=1)))
    assert await browser.get() == {"user": "ann"}
    await browser.send(LOG_OUTS["clear"])
    assert await browser.get() == {}


async def test_a_late_token_does_not_delete_the_spare_of_a_login(browser):
    for user in "ann", "bob":
        late = await browser.send(sets(a=1))
        await browser.get(LOG_OUTS["clear"], sets(user=user))
        browser.receive(late)
    assert await browser.get() == {"user": "bob"}


@pytest.mark.parametrize("options", [{}, {"login_fields": ["user"]}, {"user_field": "user"}])
@pytest.mark.parametrize("first", [[], [LOG_OUTS["clear"]]], ids=["same session", "new session"])
async def test_the_spare_of_another_session_does_not_outlast_a_login(
    browser, store, options, first
):
    browser.options |= options
    other, _ = await store.create(data={"user": "bob"})
    [cookie] = browser.cookies.jar
    browser.cookies.set("session.~", other, cookie.domain)
    await browser.get(*first, sets(user="ann"))
    await store.destroy(browser.cookies["session"])
    assert await browser.get() == {}


@pytest.mark.parametrize("how", LOG_OUTS)
async def test_a_login_that_overlaps_a_log_out_reaches_the_browser(named, how):
    await named.get(sets(user="ann"))
    await named.get(lambda _: named.get(LOG_OUTS[how]), sets(user="bob"))
    assert await named.get(user_is("bob")) == {"user": "bob"}


async def test_a_replayed_cookie_sees_the_count_of_attempts(named):
    def count(request):
        request.session["attempts"] += 1

    await named.get(sets(attempts=0))
    await named.send(sets(user="ann"))  # The token of the browser is now an earlier one.
    assert [(await named.send(count)).json()["attempts"] for _ in range(4)] == [1, 2, 3, 4]


async def test_a_request_whose_token_has_ended_sees_no_later_value(named, wait):
    async def update(request):
        assert (await request.state.session.update({"a": 1})).data == {"cart": 1, "a": 1}

    await named.get(sets(cart=1))
    await named.copy().get(
        lambda _: named.get(sets(user="ann")),
        lambda _: named.get(),
        lambda _: wait(61),
        lambda _: named.get(sets(cart=2)),
        update,
    )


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


async def test_destroy_all_ends_a_login_that_only_a_receipt_shows(named, store):
    named.options["login_fields"] = ["role"]
    await named.get(sets(cart=1))
    other = named.copy()
    await other.get(sets(role="guest"))
    await named.get(sets(user="ann"))
    await other.get(user_is(None))
    await named.get(user_is("ann"))
    assert (await store.get(other.cookies["session"])).user is None
    assert await store.destroy_all("ann") == 1
    assert await named.get() == {}


async def test_an_earlier_token_has_no_user_also_without_the_option(named, store):
    await named.get(sets(cart=1))
    earlier = Browser(cookies=named.cookies, store=store, request_session=True, user_field=False)
    await named.get(sets(user="ann"))
    assert await earlier.get(user_is(None)) == {"cart": 1}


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
    assert (await named.send(sets(user=""))).status_code == 503
    assert await named.get(user_is(None)) == {}


async def test_the_other_sessions_end_also_in_a_full_store(kv, store):
    _, session = await store.create("ann")
    for _ in range(150):
        await store.create("ann")
    await kv.put("{a}", Random(1).randbytes(1_000_000), type="bytes")
    assert await store.destroy_all("ann", keep=session.id) == 150
