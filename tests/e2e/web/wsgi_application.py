"""A site with Django and Flask for test_web_servers.py, with the default options of kvorum.

It uses its stores while it is imported, so a server that forks afterwards has open connections.
The variable SITE_TIMEOUT replaces the default timeouts of its calls.
"""

import os
import sys
from typing import Any

from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, JsonResponse
from django.urls import path
from flask import Flask, session
from flask_caching import Cache
from flask_limiter import Limiter
from flask_session import Session
from werkzeug.middleware.dispatcher import DispatcherMiddleware

import kvorum
import kvorum.integrations.limits
from kvorum.integrations.cachelib import KvorumCache
from kvorum.patterns.sync import FeatureFlags

TARGET = os.environ["KVORUM_TARGET"]


def timeout_as(option: str) -> dict[str, Any]:
    return {option: float(seconds)} if (seconds := os.environ.get("SITE_TIMEOUT")) else {}


kv = kvorum.open_sync(TARGET, **timeout_as("timeout"))
flags = FeatureFlags(kv)

# A watch cannot stay open during a fork that runs no hooks (docs/reference/process.md).
uwsgi = sys.modules.get("uwsgi")
if uwsgi is None or {"py-call-uwsgi-fork-hooks", "lazy-apps"} & uwsgi.opt.keys():
    flags.wait_for(0)


def page(visits: int, greeting: str) -> dict[str, Any]:
    kv.add("requests")
    return {
        "worker": os.getpid(),
        "visits": visits,
        "greeting": greeting,
        "sale": flags.is_enabled("sale"),
    }


def django_page(request: HttpRequest) -> JsonResponse:
    request.session["visits"] = request.session.get("visits", 0) + 1
    return JsonResponse(page(request.session["visits"], cache.get("greeting")))


urlpatterns = [path("django", django_page)]
settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    CACHES={
        "default": {
            "BACKEND": "kvorum.integrations.django.KvorumCache",
            "LOCATION": TARGET,
            "OPTIONS": timeout_as("call_timeout"),
        }
    },
    LOGGING_CONFIG=None,  # Python then prints errors
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="only for tests",
    SESSION_ENGINE="kvorum.integrations.django_sessions",
)
django_site = get_wsgi_application()
cache.set("greeting", "hello")

flask_site = Flask(__name__)
flask_site.config.update(
    CACHE_TYPE="kvorum.integrations.cachelib.KvorumCache",
    CACHE_ARGS=[TARGET],
    CACHE_OPTIONS=timeout_as("call_timeout"),
    SESSION_TYPE="cachelib",
    SESSION_CACHELIB=KvorumCache(
        TARGET, prefix="sessions", user_field=False, **timeout_as("call_timeout")
    ),
)
Session(flask_site)
limiter = Limiter(
    lambda: "all",
    app=flask_site,
    default_limits=["99999/hour"],
    storage_uri="kvorum://",
    storage_options={"target": TARGET, **timeout_as("timeout")},
)
flask_cache = Cache(flask_site)
flask_cache.set("greeting", "hello")


@flask_site.get("/page")
def flask_page() -> dict[str, Any]:
    session["visits"] = session.get("visits", 0) + 1
    return page(session["visits"], flask_cache.get("greeting"))


application = DispatcherMiddleware(django_site, {"/flask": flask_site})
