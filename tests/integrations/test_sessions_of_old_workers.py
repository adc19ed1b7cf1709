"""Deploys during which workers of the previous release still answer the same browsers."""

import pytest

import kvorum
from tests.support.releases import PREVIOUS
from tests.support.workers import CURRENT, worker

pytestmark = pytest.mark.slow

FLASK_WORKER = """
import flask, flask_login, flask_session
from kvorum.integrations.cachelib import KvorumCache

app = flask.Flask("shop")
app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=KvorumCache(target, call_timeout=60))
flask_login.LoginManager(app)
flask_session.Session(app)

def begin(key):
    app.test_request_context(headers={"Cookie": f"session={key}"}).push()
    return {name: value for name, value in flask.session.items() if name != "_permanent"}

def finish(**fields):
    flask.session.update(fields)
    app.session_interface.save_session(app, flask.session, flask.Response())
    return flask.session.sid

def renew():
    app.session_interface.regenerate(flask.session)

def clear():
    flask.session.clear()
"""

DJANGO_WORKER = """
import contextlib, django
from django.conf import settings
from django.contrib.sessions.backends.base import UpdateError

cache = {"BACKEND": "kvorum.integrations.django.KvorumCache", "LOCATION": target}
settings.configure(SECRET_KEY="test", CACHES={"default": cache | {"OPTIONS": {"call_timeout": 60}}})
django.setup()
from kvorum.integrations.django_sessions import SessionStore

def begin(key):
    global session, renew, clear
    session = SessionStore(key)
    renew, clear = session.cycle_key, session.flush
    return dict(session.items())

def finish(**fields):
    session.update(fields)
    with contextlib.suppress(UpdateError):
        if not session.is_empty():
            session.save()
    return session.session_key
"""


@pytest.mark.parametrize(
    ("program", "field"),
    [(FLASK_WORKER, "_user_id"), (DJANGO_WORKER, "_auth_user_id")],
    ids=["Flask", "Django"],
)
def test_requests_overlap_on_old_and_new_workers(tmp_path, program, field):
    directory = str(tmp_path / "store")
    with (
        kvorum.open_sync(directory),
        worker(PREVIOUS, tmp_path, directory) as old,
        worker(CURRENT, tmp_path, directory) as new,
    ):
        for one in old, new:
            one.run(program)
        user = {field: "ann"}
        for fast, slow in (old, new), (new, old):

            def stored(key):
                found = new.value(f"begin({key!r})")
                assert old.value(f"begin({key!r})") == found
                return found

            stored(key := fast.value("begin('') or finish(cart=0)"))
            key = fast.value(f"renew() or finish(**{user})")
            assert stored(key) == user | {"cart": 0}
            fast.run("finish(theme='dark')")
            slow.run("finish(cart=1)")
            assert stored(key) == user | {"theme": "dark", "cart": 1}

            keys = [one.value("renew() or finish()") for one in (fast, slow)]
            assert [stored(key).get(field) for key in keys] == ["ann", "ann"]
            key = fast.value("renew() or finish()")
            slow.run("clear() or finish()")
            assert stored(key) == {}

            stored(key := fast.value(f"finish(**{user})"))
            fast.run("clear() or finish()")
            assert stored(slow.value("renew() or finish(cart=2)")) == {}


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
