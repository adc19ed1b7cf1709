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
