"""A site for test_web_servers.py that starts although its store is unavailable."""

import os
from typing import Any

from flask import Flask

from kvorum.integrations.cachelib import KvorumCache

cache = KvorumCache(os.environ["KVORUM_TARGET"], ignore_errors=True, call_timeout=1)
cache.get("visits")  # The server forks its workers right after this call has timed out.

application = Flask(__name__)


@application.get("/")
def page() -> dict[str, Any]:
    return {"worker": os.getpid(), "visits": cache.inc("visits")}
