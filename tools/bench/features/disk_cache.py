"""The cases of diskcache."""

import time
from functools import partial
from typing import Any

import diskcache

from tools.bench.features import common
from tools.bench.features.cases import FEW, TTL_SECONDS, Calls, Work


def _opened(work: Work) -> Any:
    return work.stack.enter_context(diskcache.Cache(work.target, sqlite_synchronous=2))


def start(work: Work) -> Calls:
    return common.starts("diskcache", f"diskcache.Cache({work.target!r}).get('greeting')")


def key(work: Work) -> Calls:
    store = _opened(work)
    return common.keys(store.set, store.get, (1, 20))


def cache(work: Work) -> Calls:
    store = _opened(work)
    plain = store.memoize(work.name, expire=TTL_SECONDS)(work.record)
    tagged = store.memoize(f"{work.name}-tagged", expire=TTL_SECONDS, tag="users")(work.record)
    models = store.memoize(expire=TTL_SECONDS)(common.articles)
    put = partial(store.set, expire=TTL_SECONDS)
    return {
        **common.caches(work, put, lambda keys: list(map(store.get, keys))),
        "hit": lambda _: plain(-1),
        "hit with tags": lambda _: tagged(-1),
        "hit of 1,000 models": lambda _: models(0),
        "miss": plain,
    }


def expiring(work: Work) -> Calls:
    store = _opened(work)
    store.set(work.name, work.record(0), TTL_SECONDS)
    return {
        "put": lambda number: store.set(work.key(number), work.record(number), TTL_SECONDS),
        "get": lambda _: store.get(work.name),
        "get and touch": lambda _: (store.get(work.name), store.touch(work.name, TTL_SECONDS)),
    }


def web(work: Work) -> Calls:
    store, values = _opened(work), expiring(work)

    def update(number: int) -> None:
        with store.transact():
            store.set(work.name, store.get(work.name) | {"age": number}, TTL_SECONDS)

    def lock(number: int) -> None:
        with diskcache.Lock(store, f"invoice:{number % FEW}", expire=30):
            pass

    return {
        "session create": values["put"],
        "session refresh": values["get"],
        "session update": update,
        "rate limit": lambda number: store.incr((number % FEW, time.time() // 60)),
        "counter": lambda _: store.incr("visits"),
        "lock and release": lock,
    }


def queue(work: Work) -> Calls:
    store = _opened(work)

    def finish(name: str, _: int) -> None:
        with store.transact(retry=True):  # The job must survive a crash of its worker.
            job, value = store.pull(name)
            store.set(("running", job), value)
        store.delete(("running", job), retry=True)

    return common.queues(
        work,
        lambda name, number: store.push(work.record(number), name, retry=True),
        lambda name, threads: common.in_threads(partial(finish, name), work.records, threads),
    )
