"""Pages per second of a Django site under gunicorn, with its cache and sessions in each store.

The page that reads loads a session and three entries of the cache. The page that writes also saves
the session (website_app.py). The stores have their default options, except that the peers use
fsync, as kvorum does.
"""

import asyncio
import json
import os
import random
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing
from functools import partial
from http.client import HTTPConnection
from itertools import chain
from pathlib import Path
from typing import Annotated, Final

import typer

from tools.bench import options, stores
from tools.bench.figures import Results, Row, Values, compare, percentile
from tools.bench.stores import PATIENCE_SECONDS

WORKERS: Final = 4
"""The number of processes of gunicorn, and of requests in flight."""
WARM_UP_PAGES: Final = 3 * WORKERS
"""For each visitor. A worker has then read 95 % of the sessions, however slow the machine is."""
PEERS: Final = {"diskcache": ["diskcache"], "Redis": ["redis", "redis-server"]}
CACHES: Final[dict[str, dict[str, object]]] = {
    "directory": {"BACKEND": "kvorum.integrations.django.KvorumCache"},
    "cluster": {"BACKEND": "kvorum.integrations.django.KvorumCache"},
    "diskcache": {
        "BACKEND": "diskcache.DjangoCache",
        "DATABASE_TIMEOUT": 5,  # By default, it drops a write that has waited for 10 ms.
        "OPTIONS": {"sqlite_synchronous": 2},
    },
    "Redis": {"BACKEND": "django.core.cache.backends.redis.RedisCache"},
}


def start_site(stack: AsyncExitStack, store: str, address: str) -> int:
    """Return the port of the site. Connections wait there until a worker has started."""
    ours, theirs = "kvorum.integrations.django_sessions", "django.contrib.sessions.backends.cache"
    settings = {
        "CACHES": {"default": {**CACHES[store], "LOCATION": address}},
        "SESSION_ENGINE": theirs if store in PEERS else ours,
    }
    home = str(stores.new_directory(stack))  # for the control socket of gunicorn
    variables = {"SITE_SETTINGS": json.dumps(settings), "HOME": home, "XDG_RUNTIME_DIR": home}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        flags = (f"--bind=fd://{listener.fileno()}", f"--workers={WORKERS}", "--log-level=error")
        server = subprocess.Popen(
            (sys.executable, "-m", "gunicorn", "tools.bench.website_app", *flags),
            cwd=Path(__file__).parents[3],
            env=os.environ | variables,
            pass_fds=[listener.fileno()],
        )
        stack.callback(stack.enter_context(server).terminate)
        return int(listener.getsockname()[1])


def fetch(port: int, path: str, cookie: str = "") -> str:
    """Request a page with a new connection. Return the cookie that it sets."""
    with closing(HTTPConnection("127.0.0.1", port, PATIENCE_SECONDS)) as connection:
        connection.request("GET", path, headers={"Cookie": cookie})
        response = connection.getresponse()
        response.read()
    if response.status != 200:
        raise RuntimeError(f"the page {path} has the status {response.status}")
    return response.getheader("Set-Cookie", "").partition(";")[0]


def browse(port: int, path: str, seconds: float, cookies: Sequence[str]) -> list[float]:
    """Request a page again and again as one of these visitors. Return the seconds of each."""
    took: list[float] = []
    began = now = time.perf_counter()
    while now - began < seconds:
        fetch(port, path, random.choice(cookies))
        before, now = now, time.perf_counter()
        took.append(now - before)
    return took


def measure_pages(port: int, seconds: float, entries: int, visitors: int) -> dict[str, Values]:
    with ThreadPoolExecutor(WORKERS) as pool:
        list(pool.map(partial(fetch, port), (f"/stock/{shelf}" for shelf in range(entries))))
        cookies = list(pool.map(partial(fetch, port), ["/arrive"] * visitors))
        # No visitor has two requests in flight.
        groups = [cookies[first::WORKERS] for first in range(WORKERS)]

        def speed_of(page: str) -> Values:
            times = list(pool.map(partial(browse, port, f"/{page}/{entries}", seconds), groups))
            rate = sum(len(took) / sum(took) for took in times)
            return {"per_second": rate, "p99_ms": percentile(list(chain(*times)), 99) * 1000}

        for _ in range(WARM_UP_PAGES):
            shuffled = random.sample(cookies, visitors)
            list(pool.map(partial(fetch, port, f"/read/{entries}"), shuffled))
        return {f"page that {page}s": speed_of(page) for page in ("read", "write")}


def scenario(
    rounds: options.Rounds = 3,
    seconds: options.Seconds = 2.0,
    entries: Annotated[int, typer.Option(help="How many the cache has.", min=1)] = 200,
    visitors: Annotated[int, typer.Option(help="Each has a session.", min=WORKERS)] = 100,
) -> AsyncIterator[Row]:
    async def one_round(stack: AsyncExitStack, store: str) -> Results:
        port = start_site(stack, store, await stores.start(stack, store))
        pages = await asyncio.to_thread(measure_pages, port, seconds, entries, visitors)
        for result in pages.items():
            yield result

    needs = {store: ["django", "gunicorn", *PEERS.get(store, ())] for store in CACHES}
    return compare(one_round, stores.available(CACHES, needs), rounds, PEERS)
