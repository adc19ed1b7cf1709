"""Deploys during which workers of an earlier release still answer the same browsers."""

from contextlib import ExitStack
from functools import partial

import pytest

import kvorum
from kvorum.patterns.sync import SessionStore
from tests.support.workers import CURRENT, worker

pytestmark = pytest.mark.slow

WORKER = """
import asyncio
from starlette.responses import Response
import kvorum
from kvorum.integrations.starlette import SessionMiddleware
from kvorum.patterns import SessionStore

async def answer(cookies, changes):
    async def view(scope, receive, send):
        for name, value in changes.items():
            scope["session"].pop(name) if value is None else scope["session"].update({name: value})
        await Response()(scope, receive, send)

    header = "; ".join(map("=".join, cookies.items()))
    scope, sent = {"type": "http", "headers": [(b"cookie", header.encode())]}, asyncio.Queue()
    app = SessionMiddleware(view, store=store, request_session=True, **options)
    await app(scope, None, sent.put)
    headers = [value.decode() for name, value in sent.get_nowait()["headers"] if b"cookie" in name]
    cookies = dict(header.partition(";")[0].split("=") for header in headers)
    return cookies, dict(scope["session"]), scope["state"]["session"].user

store = SessionStore(await kvorum.open(target, timeout=60), ttl=1800)
"""


def request(one, cookies, **changes):
    """Set fields, or remove them with None. Return the data and the user of the session."""
    new_cookies, data, user = one.value(f"await answer({cookies}, {changes})")
    cookies |= new_cookies
    return data, user


@pytest.mark.parametrize("earlier", [{}, {"login_fields": ["user"]}], ids=["default", "named"])
def test_users_stay_logged_in_beside_old_workers(tmp_path, earlier):
    directory = str(tmp_path / "store")
    with kvorum.open_sync(directory) as kv, ExitStack() as stack:

        def start(version, options):
            started = stack.enter_context(worker(version, tmp_path, directory))
            started.run(f"{WORKER}\noptions = {options}")
            return partial(request, started)

        old, new = start("0.9.0", earlier), start(CURRENT, {"user_field": "user"})
        sessions = SessionStore(kv, ttl=1800)

        for first, second in (old, new), (new, old):
            cookies = {}
            first(cookies, cart=1)
            anonymous = dict(cookies)
            first(cookies, user="ann")
            assert second(cookies)[0] == {"cart": 1, "user": "ann"}
            assert new(cookies)[1] == "ann"
            assert len(sessions.of_user("ann")) == 1
            assert "user" not in old(dict(anonymous))[0]
            assert new(dict(anonymous)) == ({"cart": 1}, None)

            # Two concurrent requests, of which the old worker may answer one with a receipt.
            concurrent = dict(cookies)
            first(cookies, a=1)
            before = dict(concurrent)
            second(concurrent, b=2)
            cookies |= concurrent.items() - before.items()
            for one in first, second, first:
                assert one(cookies)[0] == {"cart": 1, "user": "ann", "a": 1, "b": 2}

            second(cookies, user=None)
            assert new(cookies) == ({"cart": 1, "a": 1, "b": 2}, None)
            assert not sessions.of_user("ann")

            first(cookies, user="bob")
            second(cookies, cart=2)
            assert sessions.destroy_all("bob") == 1
            assert old(cookies) == new(cookies) == ({}, None)


FLASK_WORKER = """
import flask, flask_session
from kvorum.integrations.cachelib import KvorumCache

app = flask.Flask("shop")
app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=KvorumCache(target, call_timeout=60))
flask_session.Session(app)

def begin(key):
    app.test_request_context(headers={"Cookie": f"session={key}"}).push()
    return {name: value for name, value in flask.session.items() if name != "_permanent"}

def finish(**fields):
    flask.session.update(fields)
    app.session_interface.save_session(app, flask.session, flask.Response())
    return flask.session.sid
"""


def test_a_slow_flask_request_keeps_what_an_old_worker_has_done(tmp_path):
    directory = str(tmp_path / "store")
    with (
        kvorum.open_sync(directory),
        worker("0.12.0", tmp_path, directory) as old,
        worker(CURRENT, tmp_path, directory) as new,
    ):
        for one in old, new:
            one.run(FLASK_WORKER)
        begin = "begin({!r})".format(old.value("begin('') or finish(user='ann')"))
        assert new.value(begin) == old.value(begin) == {"user": "ann"}
        old.run("finish(theme='dark')")
        new.run("finish(cart=1)")
        assert new.value(begin) == old.value(begin) == {"user": "ann", "theme": "dark", "cart": 1}
        old.run("flask.session.clear() or finish()")
        new.run("finish(cart=2)")
        assert new.value(begin) == old.value(begin) == {}
