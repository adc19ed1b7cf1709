"""The Django site that the scenario `pages` measures. gunicorn imports this module.

The variable SITE_SETTINGS has the settings for the cache and the sessions, as JSON.
"""

import json
import os
import random
from typing import Final

from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.template import Context, Engine
from django.urls import path

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="only for the benchmark",
    **json.loads(os.environ["SITE_SETTINGS"]),
)

CATALOG: Final = Engine().from_string(
    "{% for article in articles %}<li>{{ article.title }}: {{ article.cents }}{% endfor %}"
)


def stock(request: HttpRequest, shelf: int) -> HttpResponse:
    """Write one entry of the cache."""
    articles = [{"title": f"article {shelf}.{place}", "cents": 450} for place in range(10)]
    cache.set(f"shelf:{shelf}", articles, timeout=None)
    return HttpResponse()


def arrive(request: HttpRequest) -> HttpResponse:
    request.session["pages"] = 1
    return HttpResponse()


def read(request: HttpRequest, shelves: int) -> HttpResponse:
    """A missing session or entry is an error, so that a store cannot be fast by losing data."""
    assert request.session["pages"]
    articles = []
    for shelf in random.choices(range(shelves), k=3):
        articles += cache.get(f"shelf:{shelf}")
    return HttpResponse(CATALOG.render(Context({"articles": articles})))


def write(request: HttpRequest, shelves: int) -> HttpResponse:
    request.session["pages"] += 1
    return read(request, shelves)


urlpatterns = [
    path("stock/<int:shelf>", stock),
    path("arrive", arrive),
    path("read/<int:shelves>", read),
    path("write/<int:shelves>", write),
]
application = get_wsgi_application()
