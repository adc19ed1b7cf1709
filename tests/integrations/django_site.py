"""The settings of Django for all tests in this process, and a small site with sessions."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import django
from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.test import override_settings
from django.urls import path

BACKEND = "kvorum.integrations.django.KvorumCache"


def configure() -> None:
    if not settings.configured:
        settings.configure(
            ALLOWED_HOSTS=["testserver"],
            CACHES=_caches("memory:", {"call_timeout": 30}),
            LOGGING_CONFIG=None,
            MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
            ROOT_URLCONF=__name__,
            SECRET_KEY="only for tests",
            SESSION_ENGINE="kvorum.integrations.django_sessions",
        )
        django.setup()


@contextmanager
def cache_settings(target: str, **options: Any) -> Iterator[None]:
    with override_settings(CACHES=_caches(target, options)):
        yield


def _caches(target: str, options: dict[str, Any]) -> dict[str, Any]:
    options = {"user_field": False} | options
    return {"default": {"BACKEND": BACKEND, "LOCATION": target, "OPTIONS": options}}


def log_in(request: HttpRequest) -> HttpResponse:
    request.session.cycle_key()  # as django.contrib.auth does
    request.session["user"] = "ann"
    return HttpResponse()


def log_out(request: HttpRequest) -> HttpResponse:
    request.session.flush()
    return HttpResponse()


def whoami(request: HttpRequest) -> HttpResponse:
    return HttpResponse(request.session.get("user", "nobody"))


def visit(request: HttpRequest) -> HttpResponse:
    request.session["visits"] = request.session.get("visits", 0) + 1
    return whoami(request)


urlpatterns = [path(view.__name__, view) for view in (log_in, log_out, whoami, visit)]
