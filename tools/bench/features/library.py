"""The cases of kvorum's library and command line. A function has the name of its group."""

import asyncio
from collections.abc import Mapping
from functools import partial
from itertools import islice
from typing import Any

import kvorum
from kvorum import patterns
from kvorum.patterns import sync
from tools.bench.features import common
from tools.bench.features.cases import FEW, PAGE, THREADS, TTL_SECONDS, Calls, Work, city, email
from tools.bench.features.common import KVORUM, run


def opened(work: Work) -> kvorum.SyncKV:
    return work.stack.enter_context(kvorum.open_sync(work.target, timeout=60))


def _indexes() -> dict[str, Any]:
    return {"email": sync.Unique("email", type=str), "city": sync.Index("city", type=str)}


def _put_all(kv: kvorum.SyncKV, items: Mapping[str, Any]) -> None:
    assert not sync.batch_put(kv, items).failed


def _values(entries: Any) -> int:
    return sum(1 for entry in entries if entry.value)


def start(work: Work) -> Calls:
    def command(*words: str) -> Calls:
        return {f"command {words[0]}": lambda _: run(*KVORUM, *words, "--target", work.target)}

    with kvorum.open_sync(work.target) as kv:
        kv.put("greeting", "hello")
    reading = f"with kvorum.open_sync({work.target!r}) as kv: kv.get('greeting')"
    return {
        **common.starts("kvorum", reading),
        **command("get", "greeting"),
        **command("put", "greeting", "hello"),
        **command("status"),
    }


def transfer(work: Work) -> Calls:
    source, target = common.table_file(work), ("--target", work.target)

    def load(prefix: str) -> None:
        run(*KVORUM, "import", source, "--key", "id", "--prefix", prefix, *target)

    load("table:")
    return {
        "import": lambda number: load(f"table{number}:"),
        "export": lambda _: run(*KVORUM, "export", "table:", *target),
    }


def key(work: Work) -> Calls:
    kv = opened(work)
    return common.keys(partial(kv.put, type="bytes"), partial(kv.get, type="bytes"), (1, 20))


def blocking(work: Work) -> Calls:
    kv = opened(work)
    return common.requests(work, partial(kv.put, type="bytes"), partial(kv.get, type="bytes"))


def range_(work: Work) -> Calls:
    kv, prefix = opened(work), f"{work.name}:"
    return {
        **common.batches(
            work,
            partial(_put_all, kv),
            lambda keys: _values(sync.batch_get(kv, keys).found.values()),
        ),
        "scan": lambda _: _values(kv.scan(prefix)),
        "scan of keys": lambda _: [entry.key for entry in kv.scan(prefix, keys_only=True)],
    }


def collection(work: Work) -> Calls:
    kv, size, indexes = opened(work), work.records, _indexes()

    def fill(name: str) -> sync.Collection[Any]:
        new = sync.Collection[Any](kv, name, indexes=_indexes())
        new.put_many((number, work.record(number)) for number in range(size))
        return new

    def reindex(number: int) -> None:
        indexes[f"age{number}"] = sync.Index("age", type=int)
        sync.Collection(kv, work.name, indexes=indexes).reindex()

    users, others = fill(work.name), sync.Collection(kv, f"{work.name}-new", indexes=_indexes())
    return {
        "get": lambda n: users.get(n % size).value,
        "get_by": lambda n: users.get_by("email", email(n % size)).value,
        "find of 100": lambda n: _values(users.find("city", city(n * PAGE % size))),
        "scan": lambda _: _values(users.scan()),
        "scan by index": lambda _: _values(users.scan("email")),
        "count of 100": lambda n: users.count("city", city(n * PAGE % size)),
        "count": lambda _: users.count(),
        "update": lambda n: users.update(n % size, {"age": n}),
        "put": lambda n: others.put(n * FEW, work.record(n * FEW)),
        "put_many of 10": lambda n: others.put_many(
            (number, work.record(number)) for number in range(n * FEW, n * FEW + FEW)
        ),
        "put_many": lambda n: fill(f"{work.name}-{n}"),
        "reindex": reindex,
    }


def cache(work: Work) -> Calls:
    values = sync.Cache(opened(work), work.name, ttl=TTL_SECONDS)
    work.stack.callback(values.close)

    def record(number: int) -> dict[str, Any]:
        return work.record(number)

    plain = values.cached(key=lambda number: f"plain:{number}")(record)
    tagged = values.cached(key=lambda number: f"tagged:{number}", tags=["users"])(record)
    models = values.cached()(common.articles)
    return {
        **common.caches(work, values.set, values.get_many),
        "hit": lambda _: plain(-1),
        "hit with tags": lambda _: tagged(-1),
        "hit of 1,000 models": lambda _: models(0),
        "miss": plain,
    }


def flag(work: Work) -> Calls:
    flags = sync.FeatureFlags(opened(work))
    flags.set("search", percentage=10)
    return {"evaluate": lambda number: flags.is_enabled("search", {"user_id": number})}


def web(work: Work) -> Calls:
    kv = opened(work)
    sessions = sync.SessionStore(kv, ttl=TTL_SECONDS)
    limiter = sync.RateLimiter(kv, work.name, limit=1000, window=60)
    visits = sync.Counter(kv, work.name)
    token, _ = sessions.create("ann", data=work.record(0))

    def lock(number: int) -> None:
        with sync.Lock(kv, f"invoice:{number % FEW}"):
            pass

    return {
        "session create": lambda number: sessions.create(number, data=work.record(number)),
        "session refresh": lambda _: sessions.refresh(token).data,
        "session update": lambda number: sessions.update(token, age=number),
        "rate limit": lambda number: limiter.check(number % FEW),
        "counter": lambda _: visits.add(),
        "lock and release": lock,
    }


def queue(work: Work) -> Calls:
    kv = opened(work)
    named = {name: sync.Queue(kv, f"{work.name}-{name}") for name in ("unread", "jobs")}
    return common.queues(
        work,
        lambda name, number: named[name].put(work.record(number)),
        lambda name, threads: named[name].run(
            lambda _: None, concurrency=threads, until_empty=True
        ),
    )


def watch(work: Work) -> Calls:
    kv, bell = opened(work), f"bell-{work.name}"
    since = kv.revision()
    _put_all(kv, work.items(work.records))
    events = work.stack.enter_context(kv.watch(bell))

    def replay(_: int) -> None:
        with kv.watch(f"{work.name}:", since=since) as changes:
            _values(change.entry for change in islice(changes, work.records))

    return {
        "replay": replay,
        "put and its event": lambda n: (kv.put(bell, work.record(n)), events.next(timeout=60)),
    }


def expiring(work: Work) -> Calls:
    values = sync.Expiring(opened(work), work.name, ttl=TTL_SECONDS)
    values.put("read", work.record(0))
    return {
        "put": lambda number: values.put(number, work.record(number)),
        "get": lambda _: values.get("read").value,
        "get and touch": lambda _: values.get("read", touch=True).value,
    }


def paginator(work: Work) -> Calls:
    kv = opened(work)
    _put_all(kv, work.items(work.records + PAGE))
    pages = sync.Paginator(kv, f"{work.name}:")
    cursor = pages.page(size=1).cursor
    return {
        "page of 10": lambda _: _values(pages.page(cursor, size=FEW)),
        "page of 100": lambda _: _values(pages.page(cursor, size=PAGE)),
        "page with count": lambda _: _values(pages.page(size=FEW, count=True)),
    }


async def asyncio_(work: Work) -> Calls:
    kv = await work.stack.enter_async_context(kvorum.open(work.target, timeout=60))
    users = patterns.Collection(kv, f"{work.name}-users", indexes=_indexes())
    values = patterns.Cache(kv, work.name, ttl=TTL_SECONDS)
    sessions = patterns.SessionStore(kv, ttl=TTL_SECONDS)
    limiter = patterns.RateLimiter(kv, work.name, limit=1000, window=60)
    await kv.put(work.name, work.record(0))
    await users.put(0, work.record(0))
    token, _ = await sessions.create("ann", data=work.record(0))

    async def compute() -> dict[str, Any]:
        return work.record(0)

    async def value(reading: Any) -> object:
        return (await reading).value

    async def request(_: int) -> None:
        await value(kv.get(work.name))
        await value(kv.get(work.name))
        await kv.put(work.name, work.record(0))

    return {
        "request": request,
        "get": lambda _: value(kv.get(work.name)),
        "put": lambda number: kv.put(work.key(number), work.record(number)),
        "get_by": lambda _: value(users.get_by("email", email(0))),
        "cache hit": lambda _: values.get_or_compute("page", compute),
        "session refresh": lambda _: sessions.refresh(token),
        "rate limit": lambda number: limiter.check(number % FEW),
        "gather of 16 puts": lambda number: asyncio.gather(
            *(kv.put(key, one) for key, one in work.items(THREADS, number).items())
        ),
    }
