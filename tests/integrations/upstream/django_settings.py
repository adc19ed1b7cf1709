"""Settings for the tests of Django, with kvorum as the default cache and the store."""

import os

from test_sqlite import *  # noqa: F403 - the settings that Django provides for its tests

KVORUM = {"target": os.environ["KVORUM_TARGET"]}
CACHES = {
    "default": {
        "BACKEND": "kvorum.integrations.django.KvorumCache",
        "LOCATION": os.environ["KVORUM_TARGET"],
        "OPTIONS": {"call_timeout": 30, "prefix": "django"},  # the tests share it among aliases
    }
}
