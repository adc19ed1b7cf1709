"""A site for test_cache_outage.py, whose pages do not need the store."""

import os
from typing import Any

from flask import Flask, g

import kvorum
from kvorum.patterns.sync import Cache

kv = kvorum.open_sync(os.environ["KVORUM_TARGET"], timeout=2)
cache = Cache(kv, "pages", ttl=600, on_unavailable="compute")
application = Flask(__name__)


@cache.cached(ignore=["g"])  # It only counts the computations.
def title(name: str) -> str:
    g.computations += 1
    return name.title()


@application.get("/<name>")
def page(name: str) -> dict[str, Any]:
    g.computations = 0
    return {"worker": os.getpid(), "title": title(name), "computations": g.computations}
