"""The cases of one Redis server, which syncs each write but has no replicas."""

import json
import pickle
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import redis

from tools.bench.features import common
from tools.bench.features.cases import FEW, TTL_SECONDS, Calls, Work


def _opened(work: Work) -> Any:
    client = work.stack.enter_context(redis.from_url(work.target))
    client.flushall()  # SCAN reads all keys, also those of the other groups.
    return client


def start(work: Work) -> Calls:
    return common.starts("redis", f"redis.from_url({work.target!r}).get('greeting')")


def key(work: Work) -> Calls:
    client = _opened(work)
    return common.keys(client.set, client.get, (1, 20))


def blocking(work: Work) -> Calls:
    client = _opened(work)
    return common.requests(work, client.set, client.get)


def range_(work: Work) -> Calls:
    client = _opened(work)

    def put(items: Mapping[str, Any]) -> None:
        client.mset({key: json.dumps(value) for key, value in items.items()})

    def get(keys: Sequence[str]) -> list[Any]:
        return list(map(json.loads, client.mget(keys)))

    def keys(_: int) -> list[str]:
        return list(client.scan_iter(f"{work.name}:*", 1000))

    return {**common.batches(work, put, get), "scan": lambda n: get(keys(n)), "scan of keys": keys}


def cache(work: Work) -> Calls:
    client = _opened(work)

    def put(key: str, value: object) -> None:
        client.set(key, pickle.dumps(value), ex=TTL_SECONDS)

    def cached(function: Callable[[int], object], number: int) -> object:
        if (found := client.get(key := f"{function.__name__}:{number}")) is not None:
            return pickle.loads(found)
        put(key, value := function(number))
        return value

    return {
        **common.caches(work, put, lambda keys: list(map(pickle.loads, client.mget(keys)))),
        "hit": lambda _: cached(work.record, -1),
        "hit of 1,000 models": lambda _: cached(common.articles, 0),
        "miss": partial(cached, work.record),
    }


def expiring(work: Work) -> Calls:
    client = _opened(work)
    client.set(work.name, json.dumps(work.record(0)), ex=TTL_SECONDS)
    return {
        "put": lambda n: client.set(work.key(n), json.dumps(work.record(n)), ex=TTL_SECONDS),
        "get": lambda _: json.loads(client.get(work.name)),
        "get and touch": lambda _: json.loads(client.getex(work.name, ex=TTL_SECONDS)),
    }


def web(work: Work) -> Calls:
    client, values = _opened(work), expiring(work)

    def limit(number: int) -> None:
        log, now = f"limit:{number % FEW}", time.time()
        client.pipeline().zremrangebyscore(log, 0, now - 60).zadd(log, {number: now}).zcard(
            log
        ).execute()

    def lock(number: int) -> None:
        with client.lock(f"invoice:{number % FEW}", timeout=30):
            pass

    return {
        "session create": values["put"],
        "session refresh": values["get"],
        "session update": lambda n: client.set(
            work.name, json.dumps(values["get"](n) | {"age": n})
        ),
        "rate limit": limit,
        "counter": lambda _: client.incr("visits"),
        "lock and release": lock,
    }


def queue(work: Work) -> Calls:
    client = _opened(work)
    client.xgroup_create("jobs", "workers", mkstream=True)

    def finish(name: str, _: int) -> None:
        [(_name, [(job, fields)])] = client.xreadgroup("workers", "worker", {name: ">"}, count=1)
        json.loads(fields[b"job"])
        client.pipeline().xack(name, "workers", job).xdel(name, job).execute()

    return common.queues(
        work,
        lambda name, number: client.xadd(name, {"job": json.dumps(work.record(number))}),
        lambda name, threads: common.in_threads(partial(finish, name), work.records, threads),
    )


def watch(work: Work) -> Calls:
    client = _opened(work)
    filling, events = client.pipeline(), work.stack.enter_context(client.pubsub())
    for record in work.items(work.records).values():
        filling.xadd(work.name, {"value": json.dumps(record)})
    filling.execute()
    events.subscribe("bell")
    events.get_message(timeout=60)

    def ring(number: int) -> None:
        value = json.dumps(work.record(number))
        client.pipeline().set("bell", value).publish("bell", value).execute()
        assert events.get_message(timeout=60)

    return {
        "replay": lambda _: [json.loads(one[b"value"]) for _id, one in client.xrange(work.name)],
        "put and its event": ring,
    }
