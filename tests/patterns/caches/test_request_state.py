"""A cached function whose own code reads the state of a request is refused."""

import re
import threading
from contextvars import ContextVar
from typing import Any

import flask
import pytest
from asgiref.local import Local

from kvorum import InvalidArgument, SyncKV
from kvorum.patterns.sync import Cache


class Context:
    tenant = ContextVar[str]("tenant")


def defined(body: str, **further: object) -> Any:
    names: dict[str, Any] = {"__name__": "views", "flask": flask, "Context": Context, **further}
    names |= {"g": flask.g, "current_app": flask.current_app, "tenant": Context.tenant}
    names |= {"of_thread": threading.local(), "of_task": Local()}
    exec(f"def view(): {body}", names)
    return names["view"]


@pytest.mark.parametrize(
    ("body", "name"),
    [
        ("return g.user", "g"),
        ("return flask.request.args", "request"),
        ("from flask import session; return session['user']", "session"),
        ("import flask as web; print(); return web.g.user", "g"),
        ("return (lambda: tenant.get())()", "tenant"),
        ("return Context.tenant.get()", "tenant"),
        ("return of_thread.user", "of_thread"),
        ("return of_task.user", "of_task"),
    ],
)
def test_it_is_refused_unless_key_or_ignore_covers_it(
    sync_kv: SyncKV, body: str, name: str
) -> None:
    cache = Cache(sync_kv, "site", ttl=60)
    for key in (None, "constant"):
        with pytest.raises(InvalidArgument, match=re.escape(f"ignore={[name]}")):
            cache.cached(key=key)(defined(body))
    cache.cached(ignore=[name])(defined(body))
    cache.cached(key=lambda: flask.g.user)(defined(body))


@pytest.mark.parametrize(
    "body",
    ["return current_app.config", "g = 1; return g", "return flask.jsonify(str().g, tenant=1)"],
)
def test_other_names_are_accepted(sync_kv: SyncKV, body: str) -> None:
    assert Cache(sync_kv, "site", ttl=60).cached()(defined(body)).__name__ == "view"


def test_a_variable_that_is_defined_later_is_found_by_the_first_call(sync_kv: SyncKV) -> None:
    cache, view = Cache(sync_kv, "site", ttl=60), defined("return later.get()")
    refused, ignoring = cache.cached()(view), cache.cached(ignore=["later"])(view)
    view.__globals__["later"] = ContextVar("later", default=1)
    with pytest.raises(InvalidArgument, match="reads later"):
        refused()
    assert ignoring() == 1
