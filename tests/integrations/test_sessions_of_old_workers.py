"""Deploys during which workers of the previous release still answer the same browsers."""

import pytest

import kvorum
from tests.support.releases import PREVIOUS
from tests.support.workers import CURRENT, worker

pytestmark = pytest.mark.slow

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
        worker(PREVIOUS, tmp_path, directory) as old,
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


STARLETTE_WORKER = """
import httpx, kvorum
from starlette.responses import JSONResponse
from kvorum.integrations.starlette import SessionMiddleware
from kvorum.patterns import SessionStore

sessions = SessionStore(kvorum.open(target, timeout=60), ttl=1800)

async def visit(token, **fields):
    async def view(scope, receive, send):
        scope["session"].update(fields)
        await JSONResponse([scope["state"]["session"].user, scope["session"]])(scope, receive, send)

    options = {"request_session": True, "user_field": "user", "login_fields": ["role"]}
    transport = httpx.ASGITransport(SessionMiddleware(view, store=sessions, **options))
    async with httpx.AsyncClient(transport=transport, base_url="https://shop.test") as client:
        response = await client.get("/", headers={"Cookie": f"session={token}"})
    return response.cookies.get("session", token), *response.json()
"""


def test_a_browser_of_starlette_moves_between_old_and_new_workers(tmp_path):
    directory = str(tmp_path / "store")
    with (
        kvorum.open_sync(directory),
        worker(PREVIOUS, tmp_path, directory) as old,
        worker(CURRENT, tmp_path, directory) as new,
    ):
        for one in old, new:
            one.run(STARLETTE_WORKER)
        token, data, replaced = "", {}, []
        for one, fields in [
            (old, {"cart": 1}),
            (old, {"user": "ann"}),
            (new, {"role": "buyer"}),
            (old, {"role": "seller"}),
            (new, {"cart": 2}),
            (new, {"user": "bob"}),
            (new, {"user": None}),
            (new, {"user": "eve"}),
        ]:
            earlier, data = token, data | fields
            token, *_ = one.value(f"await visit({token!r}, **{fields!r})")
            replaced += [earlier] if one is new and token != earlier else []
            for reader in new, old:
                assert reader.value(f"await visit({token!r})") == (token, data.get("user"), data)
                for gone in replaced:
                    assert reader.value(f"await visit({gone!r})") == (gone, None, {})
        assert old.value("await sessions.destroy_all('eve')") == 1
        assert new.value(f"await visit({token!r})") == (token, None, {})
