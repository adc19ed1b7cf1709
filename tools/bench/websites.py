"""Pages per second of a Django site under gunicorn, with its cache and sessions in each store.

`tools.bench.peers` also runs this comparison. The page `read` loads a session and three entries of
the cache, and `write` also saves the session (website_app.py). The stores have their default
options, except that the peers use fsync, as kvorum does.

    python -m tools.bench.websites [--seconds 4] [--rounds 2] [--entries 1000] [--json]
"""

import asyncio
import json
import os
import random
import shutil
import socket
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection
from importlib.util import find_spec
from itertools import chain
from pathlib import Path
from statistics import median
from typing import Annotated, Final

import typer

from tools.bench import everyday
from tools.bench.common import AsJson, Row, percentile, run

WORKERS: Final = 4
"""The number of processes of gunicorn, and of requests in flight."""
VISITORS: Final = 500
PAGES: Final = ("read", "write")
WARM_UP_PAGES: Final = 3 * WORKERS
"""For each visitor. A worker has then read 95 % of the sessions, however slow the machine is."""


@dataclass(frozen=True, slots=True)
class Store:
    """Where a site keeps its cache and its sessions."""

    name: str
    start: everyday.Start
    cache: Callable[[str], Mapping[str, object]]
    """Returns the entry of the setting CACHES for an address."""
    session_engine: str = "django.contrib.sessions.backends.cache"


@dataclass(frozen=True, slots=True)
class Speed:
    """The measurement of one page."""

    per_second: float
    p99_ms: float


def kvorum_cache(target: str) -> Mapping[str, object]:
    return {"BACKEND": "kvorum.integrations.django.KvorumCache", "LOCATION": target}


def redis_cache(port: str) -> Mapping[str, object]:
    backend = "django.core.cache.backends.redis.RedisCache"
    return {"BACKEND": backend, "LOCATION": f"redis://127.0.0.1:{port}"}


def disk_cache(path: str) -> Mapping[str, object]:
    return {
        "BACKEND": "diskcache.DjangoCache",
        "LOCATION": path,
        "DATABASE_TIMEOUT": 5,  # By default, it drops a write that has waited for 10 ms.
        "OPTIONS": {"sqlite_synchronous": 2},
    }


_ENGINE: Final = "kvorum.integrations.django_sessions"
DIRECTORY: Final = Store("directory", everyday.directory, kvorum_cache, _ENGINE)
CLUSTER: Final = Store("cluster", everyday.cluster, kvorum_cache, _ENGINE)
DISKCACHE: Final = Store("diskcache", everyday.directory, disk_cache)
REDIS: Final = Store("Redis", everyday.redis_server, redis_cache)


def pairs() -> list[tuple[Store, Store]]:
    """Return the stores of kvorum with the peers that are installed."""
    found = []
    if find_spec("django") and find_spec("gunicorn"):
        if find_spec("diskcache"):
            found.append((DIRECTORY, DISKCACHE))
        if find_spec("redis") and shutil.which("redis-server"):
            found += [(DIRECTORY, REDIS), (CLUSTER, REDIS)]
    return found


@asynccontextmanager
async def gunicorn(store: Store, address: str) -> AsyncIterator[int]:
    """Run the site, and yield its port. Connections wait there until a worker has started."""
    settings = {"CACHES": {"default": store.cache(address)}, "SESSION_ENGINE": store.session_engine}
    with tempfile.TemporaryDirectory(prefix="kvorum-bench-") as home:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]
            server = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "gunicorn", "tools.bench.website_app"),
                *(f"--bind=fd://{listener.fileno()}", f"--workers={WORKERS}", "--log-level=error"),
                cwd=Path(__file__).parents[2],
                # gunicorn creates a control socket in one of these directories.
                env=os.environ
                | {"SITE_SETTINGS": json.dumps(settings), "HOME": home, "XDG_RUNTIME_DIR": home},
                pass_fds=[listener.fileno()],
            )
        try:
            yield port
        finally:
            if server.returncode is None:
                server.terminate()
            await server.wait()


def fetch(port: int, path: str, cookie: str = "") -> str:
    """Request a page with a new connection. Return the cookie that it sets."""
    with closing(HTTPConnection("127.0.0.1", port, everyday.PATIENCE_SECONDS)) as connection:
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


def measure_pages(port: int, seconds: float, entries: int, visitors: int) -> dict[str, Speed]:
    with ThreadPoolExecutor(WORKERS) as pool:
        list(pool.map(partial(fetch, port), (f"/stock/{shelf}" for shelf in range(entries))))
        cookies = list(pool.map(partial(fetch, port), ["/arrive"] * visitors))
        # No visitor has two requests in flight.
        groups = [cookies[first::WORKERS] for first in range(WORKERS)]

        def measure(page: str) -> Speed:
            times = list(pool.map(partial(browse, port, f"/{page}/{entries}", seconds), groups))
            rate = sum(len(took) / sum(took) for took in times)
            return Speed(rate, percentile(list(chain(*times)), 99) * 1000)

        for _ in range(WARM_UP_PAGES):
            shuffled = random.sample(cookies, visitors)
            list(pool.map(partial(fetch, port, f"/read/{entries}"), shuffled))
        return {page: measure(page) for page in PAGES}


def compare(
    ours: Store, peer: Store, rounds: Sequence[Mapping[Store, Mapping[str, Speed]]]
) -> Iterator[Row]:
    """Yield the medians of the rounds. A ratio compares rates of the same round."""
    for page in PAGES:
        speeds = [(measured[ours][page], measured[peer][page]) for measured in rounds]
        yield {
            "store": ours.name,
            "page": page,
            "peer": peer.name,
            "kvorum_per_second": round(median(our.per_second for our, _ in speeds)),
            "peer_per_second": round(median(their.per_second for _, their in speeds)),
            "ratio": median(our.per_second / their.per_second for our, their in speeds),
            "kvorum_p99_ms": median(our.p99_ms for our, _ in speeds),
            "peer_p99_ms": median(their.p99_ms for _, their in speeds),
        }


async def bench(
    compared: Sequence[tuple[Store, Store]],
    rounds: int,
    seconds: float,
    entries: int,
    visitors: int = VISITORS,
) -> list[Row]:
    async def measure(store: Store) -> dict[str, Speed]:
        async with store.start() as address, gunicorn(store, address) as port:
            return await asyncio.to_thread(measure_pages, port, seconds, entries, visitors)

    stores = dict.fromkeys(chain.from_iterable(compared))
    measured = [{store: await measure(store) for store in stores} for _ in range(rounds)]
    return [row for ours, peer in compared for row in compare(ours, peer, measured)]


def main(
    seconds: Annotated[float, typer.Option(help="Of each measurement.")] = 4.0,
    rounds: Annotated[int, typer.Option(help="How often each store is measured.")] = 2,
    entries: Annotated[int, typer.Option(help="How many the cache has.")] = 1000,
    as_json: AsJson = False,
) -> None:
    """Compare the pages of a Django site with kvorum, diskcache and Redis."""
    if compared := pairs():
        title = f"Pages of a Django site, {WORKERS} workers, {entries:,} entries"
        run(title, bench(compared, rounds, seconds, entries), as_json=as_json)
    else:
        print("pages are not compared: Django, gunicorn or all peers are missing", file=sys.stderr)


if __name__ == "__main__":
    typer.run(main)
