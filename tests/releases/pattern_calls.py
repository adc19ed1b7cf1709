"""The calls of each pattern that old and new workers make. Each worker executes this file.

A call gets a `Process` and two small numbers, which select a key and a value. Its result must not
depend on the time or on random IDs. It may only use arguments that 0.2.0 already had.
"""

import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from kvorum import SyncKV
from kvorum.patterns import sync as patterns

HOUR = 3600

CALLS: dict[str, list[Callable[..., Any]]] = defaultdict(list)
"""The calls of each pattern, by the name of its class or module."""


class Process:
    """What one process of an application has. `name` is shared with the other process."""

    def __init__(self, kv: SyncKV, name: str, owner: str) -> None:
        self.kv, self.name, self.owner = kv, name, owner
        self.held: dict[object, ExitStack] = defaultdict(ExitStack)

    def remember(self, slot: int, text: str) -> None:
        """Pass a random ID to both processes, as a browser or a message would."""
        self.kv.put(f"ids:{self.name}:{slot}", text)

    def recall(self, slot: int) -> str:
        return getattr(self.kv.get(f"ids:{self.name}:{slot}"), "value", "unknown")

    def release(self, slot: object) -> None:
        self.held.pop(slot, ExitStack()).close()


def define(pattern: str, create: Callable[[Process], Any], *calls: Callable[..., Any]) -> None:
    """Add calls that get the object of the pattern as their first argument."""
    for call in calls:
        CALLS[pattern].append(lambda p, k, n, call=call: call(create(p), p, k, n))


def value_of(entry: Any) -> Any:
    return entry and entry.value


def nothing(_: object) -> None:
    """Drop a result that contains a revision."""


define(
    "Counter",
    lambda p: lambda k: patterns.Counter(p.kv, p.name, of=f"/page {k}"),
    lambda counter, p, k, n: int(counter(k).add(n)),
    lambda counter, p, k, n: int(counter(k).add(-n, min=0)),
    lambda counter, p, k, n: int(counter(k).add(n, max=5, saturate=True)),
    lambda counter, p, k, n: int(counter(k).get()),
    lambda counter, p, k, n: nothing(counter(k).reset(n)),
)
define(
    "ShardedCounter",
    lambda p: patterns.ShardedCounter(p.kv, p.name, shards=3),
    lambda counter, p, k, n: nothing(counter.add(n + 1)),
    lambda counter, p, k, n: int(counter.get()),
    lambda counter, p, k, n: nothing(counter.reset(n)),
)
define(
    "Expiring",
    lambda p: patterns.Expiring(p.kv, p.name, ttl=HOUR),
    lambda values, p, k, n: nothing(values.put(f"a:{k}", [n])),
    lambda values, p, k, n: nothing(values.put(f"a:{k}", n, exists=False)),
    lambda values, p, k, n: value_of(values.get(f"a:{k}")),
    lambda values, p, k, n: bool(values.touch(f"a:{k}", 2 * HOUR)),
    lambda values, p, k, n: bool(values.delete(f"a:{k}")),
)


def limiter(p: Process) -> Callable[[int], Any]:
    """The windows of the other algorithms can end during a test."""
    return lambda k: patterns.RateLimiter(
        p.kv,
        f"{p.name}-{k}",
        limit=5,
        window=300 * 24 * HOUR,
        algorithm=("gcra", "sliding_log")[k % 2],
    )


define(
    "RateLimiter",
    limiter,
    lambda limit, p, k, n: [(one := limit(k).check("a:b", n + 1)).allowed, one.remaining],
    lambda limit, p, k, n: limit(k).peek("a:b").remaining,
    lambda limit, p, k, n: nothing(limit(k).reset("a:b")),
)


# A key always has the same tags: since 0.6.0, an entry that lacks a requested tag is a miss.
define(
    "Cache",
    lambda p: patterns.Cache(p.kv, p.name, ttl=HOUR),
    lambda cache, p, k, n: nothing(cache.set(f"a:{k}", n, tags=[f"t{k}", "all"])),
    lambda cache, p, k, n: cache.get(f"a:{k}"),
    # An entry of 0.12.0 replaces no computation. test_cache_old_version.py has such calls.
    lambda cache, p, k, n: cache.get_or_compute(f"b:{k}", lambda: k, tags=[f"t{k}", "all"]),
    lambda cache, p, k, n: nothing(cache.delete(f"a:{k}")),
    lambda cache, p, k, n: nothing(cache.invalidate(f"t{k}" if n else "all")),
)


def near_get(p: Process, k: int) -> Any:
    with patterns.NearCache(p.kv, f"{p.name}:") as near:
        return value_of(near.get(f"{p.name}:{k}"))


def near_put(p: Process, k: int, n: int) -> None:
    with patterns.NearCache(p.kv, f"{p.name}:") as near:
        near.put(f"{p.name}:{k}", n)


CALLS["NearCache"] += [lambda p, k, n: near_get(p, k), near_put]


def collection(p: Process) -> Any:
    indexes = {"mail": patterns.Unique("mail"), "rank": patterns.Index("rank")}
    return patterns.Collection(p.kv, p.name, indexes=indexes)


define(
    "Collection",
    collection,
    lambda users, p, k, n: nothing(users.create(f"u{k}", {"mail": f"m{n}", "rank": n})),
    lambda users, p, k, n: nothing(users.put(f"u{k}", {"mail": f"m{n}", "rank": k})),
    lambda users, p, k, n: nothing(users.update(f"u{k}", lambda old: old | {"rank": n})),
    lambda users, p, k, n: bool(users.delete(f"u{k}")),
    lambda users, p, k, n: value_of(users.get_by("mail", f"m{n}")),
    lambda users, p, k, n: [entry.key for entry in users.find("rank", start=n)],
    lambda users, p, k, n: users.reindex().changed,
)


def log_in(sessions: Any, p: Process, k: int, n: int) -> None:
    p.remember(k, sessions.create(f"user {n % 2}", data={"n": n})[0])


def rotate(sessions: Any, p: Process, k: int, _: int) -> bool:
    if rotated := sessions.rotate(p.recall(k)):
        p.remember(k, rotated if isinstance(rotated, str) else rotated[0])
    return bool(rotated)


define(
    "SessionStore",
    lambda p: patterns.SessionStore(p.kv, ttl=HOUR, name=p.name),
    log_in,
    log_in,
    rotate,
    lambda sessions, p, k, n: (one := sessions.get(p.recall(k))) and [one.user, one.data],
    lambda sessions, p, k, n: bool(sessions.update(p.recall(k), {f"field {n}": k})),
    lambda sessions, p, k, n: bool(sessions.destroy(p.recall(k))),
    lambda sessions, p, k, n: len(sessions.of_user(f"user {n % 2}")),
    lambda sessions, p, k, n: sessions.destroy_all(f"user {n}"),
)


def with_flags(call: Callable[..., Any]) -> Callable[..., Any]:
    """An open object may lag behind the store, so each call opens its own."""

    def opened(p: Process, k: int, n: int) -> Any:
        with patterns.FeatureFlags(p.kv, p.name) as flags:
            return call(flags, f"flag{k}", n)

    return opened


USERS = [{"user_id": f"u{number}", "plan": number % 2} for number in range(12)]

CALLS["FeatureFlags"] += map(
    with_flags,
    [
        lambda flags, name, n: nothing(flags.set(name, percentage=25 * n, users=["u1"], salt="s")),
        lambda flags, name, n: nothing(flags.set(name, where={"plan": [n % 2]}, salt="s")),
        lambda flags, name, n: nothing(flags.update(name, enabled=n > 0)),
        lambda flags, name, n: [flags.is_enabled(name, user, default=False) for user in USERS],
        lambda flags, name, n: bool(flags.delete(name)),
    ],
)


def acquire(lock: Any, p: Process, k: int, _: int) -> bool:
    if held := lock(k).acquire():
        p.held[k].callback(lock(k).release, held)
    return bool(held)


LOCK_CALLS = (
    acquire,
    acquire,
    lambda lock, p, k, n: p.release(k),
    lambda lock, p, k, n: [holder.owner for holder in lock(k).line().holders],
)
define(
    "Lock",
    lambda p: lambda k: patterns.Lock(p.kv, f"{p.name}:{k}", ttl=HOUR, wait=0, owner=p.owner),
    *LOCK_CALLS,
)
define(
    "Semaphore",
    lambda p: (
        lambda k: patterns.Semaphore(
            p.kv, f"{p.name}:{k}", permits=2, ttl=HOUR, wait=0, owner=p.owner
        )
    ),
    *LOCK_CALLS,
)


def lead(election: Any, p: Process, k: int, _: int) -> Any:
    """A candidate would wait for the end of the term of another one."""
    if (leader := election(k).leader()) is None:
        terms = iter(election(k))
        p.held[k].callback(terms.close)
        p.held[k].enter_context(next(terms))
    return leader


define(
    "Election",
    lambda p: lambda k: patterns.Election(p.kv, f"{p.name}:{k}", candidate=p.owner, ttl=HOUR),
    lead,
    lambda election, p, k, n: p.release(k),
    lambda election, p, k, n: election(k).leader(),
)


def put_job(queue: Any, p: Process, k: int, n: int, **options: Any) -> None:
    queue.put([k, n, *options], priority=n % 2, **options)
    time.sleep(0.002)  # Jobs of the same millisecond have a random order.


def retry_job(queue: Any) -> None:
    """The order of the dead jobs depends on their random IDs."""
    for job in sorted(queue.dead(), key=lambda job: (job.value, job.attempts))[:1]:
        queue.retry(job.id)
    time.sleep(0.002)


def take_job(queue: Any, p: Process, k: int, n: int) -> Any:
    """Finish the next job, let it fail, or keep it running."""
    if not queue.statistics().waiting:
        return None
    with ExitStack() as stack:
        jobs = queue.consume(lease=HOUR, max_attempts=1 + n % 2, backoff=HOUR)
        stack.callback(jobs.close)
        job = next(jobs)
        stack.enter_context(job)
        seen = job.value, job.attempt
        if n == 0:
            p.held[k].enter_context(stack.pop_all())
        elif k == 0:
            raise RuntimeError("the job fails")  # The block of the job suppresses this.
    return seen


define(
    "Queue",
    lambda p: patterns.Queue(p.kv, p.name),
    put_job,
    lambda queue, p, k, n: put_job(queue, p, k, n, key=f"key {k}"),
    lambda queue, p, k, n: put_job(queue, p, k, n, delay=HOUR * (n % 2)),
    take_job,
    take_job,
    lambda queue, p, k, n: p.release(k),
    lambda queue, p, k, n: retry_job(queue) if n == 0 else None,
    lambda queue, p, k, n: sorted((job.value, job.attempts) for job in queue.dead()),
    lambda queue, p, k, n: nothing(queue.schedule(f"plan {k}", n, cron="30 9 29 2 *")),
    lambda queue, p, k, n: [(s := queue.statistics()).waiting, s.delayed, s.running, s.dead],
)

define(
    "Stream",
    lambda p: lambda k: patterns.Stream(p.kv, f"{p.name}:{k}", max_length=4),
    lambda stream, p, k, n: nothing(stream(k).append({"number": n})),
    lambda stream, p, k, n: [entry.value for entry in stream(k).last(n + 1)],
    lambda stream, p, k, n: nothing(stream(k).delete()) if n == 0 else None,
)
CALLS["chunked"] += [
    lambda p, k, n: nothing(patterns.chunked.put(p.kv, f"{p.name}:{k}", b"%d" % n * 400_000 * n)),
    lambda p, k, n: (data := patterns.chunked.get(p.kv, f"{p.name}:{k}")) and [len(data), data[-1]],
    lambda p, k, n: bool(patterns.chunked.delete(p.kv, f"{p.name}:{k}")),
]


def keys_of(p: Process, k: int, n: int) -> list[str]:
    return [f"{p.name}:{number}" for number in range(k, k + n + 1)]


CALLS["batch"] += [
    lambda p, k, n: nothing(patterns.batch_put(p.kv, dict.fromkeys(keys_of(p, k, n), n))),
    lambda p, k, n: nothing(patterns.batch_delete(p.kv, keys_of(p, k, n // 2))),
    lambda p, k, n: list(
        map(value_of, patterns.batch_get(p.kv, keys_of(p, k, n)).entries.values())
    ),
]


def next_page(p: Process, k: int, n: int) -> list[int]:
    """Continue with the cursor that either process has received."""
    cursor = p.recall(k).replace("unknown", "") or None
    page = patterns.Paginator(p.kv, f"{p.name}:").page(cursor, 2)
    p.remember(k, page.cursor or "")
    return [entry.value for entry in page.entries]


CALLS["Paginator"] += [
    lambda p, k, n: nothing(p.kv.put(f"{p.name}:{k}{n}", 10 * k + n)),
    next_page,
]
