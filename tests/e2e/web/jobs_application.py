"""A site with Django for test_suspended_workers.py. Each request uses a session, and adds a job."""

import os

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, JsonResponse
from django.urls import path

from kvorum.integrations.django import get_store
from kvorum.patterns.sync import Queue


def page(request: HttpRequest) -> JsonResponse:
    visits = request.session["visits"] = request.session.get("visits", 0) + 1
    Queue(get_store(), "jobs").put(visits)
    return JsonResponse({"worker": os.getpid(), "visits": visits})


urlpatterns = [path("", page)]
settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    CACHES={"default": {"BACKEND": "kvorum.integrations.django.KvorumCache"}},
    KVORUM={"target": os.environ["KVORUM_TARGET"]},
    LOGGING_CONFIG=None,  # Python then prints errors
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="only for tests",
    SESSION_ENGINE="kvorum.integrations.django_sessions",
)
application = get_wsgi_application()
