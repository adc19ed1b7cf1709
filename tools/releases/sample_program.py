"""A program that writes the keys of every pattern, and describes what it then finds.

It creates a cluster, two snapshots, a directory and expected.json in the current folder.

It runs with every release, so it skips what a release lacks, and imports nothing from tools/.
The tests describe stored data with the current version, and compare the items that the release has
recorded. Therefore add new items for new data, and never change the meaning of an item.
"""

import asyncio
import hashlib
import json
import logging
import os
import shutil
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import typer.main

import kvorum
from kvorum import KV, IndexEntry, patterns

_PROGRAMS: Final = next(filter(find_spec, ("kvorum._programs", "kvorum._tools")), "kvorum")
"""This file also runs with the packages of releases that have another layout."""
app: Final = import_module(f"{_PROGRAMS}.cli.app").app

COMMANDS: Final = typer.main.get_command(app)
TIMEOUT_SECONDS: Final = 300
YEAR: Final = 365 * 86400
LONG: Final = 90 * YEAR
"""Nothing that is described may expire while the repository exists."""

HAS_LOCKS: Final = hasattr(patterns, "Lock")
"""0.1.0 has neither locks, elections, queues nor users."""
HAS_NAMESPACES: Final = hasattr(KV, "namespace")
"""Leases and cron jobs came with the same release."""
HAS_EVICTION: Final = HAS_NAMESPACES and hasattr(kvorum.NamespaceInfo, "evict")
HAS_STREAMS: Final = hasattr(patterns, "Stream")
"""Groups of jobs and debounced jobs came with the same release."""

type Description = dict[str, Any]


def members(kv: KV) -> Any:
    indexes = {"mail": patterns.Unique("mail"), "city": patterns.Index("city")}
    return patterns.Collection(kv, "member", indexes=indexes)


def cache(kv: KV) -> Any:
    return patterns.Cache(kv, "pages", ttl=LONG // 2, max_ttl=LONG // 2)


def limiter(kv: KV) -> Any:
    return patterns.RateLimiter(kv, "api", limit=1, window=YEAR, algorithm="gcra")


async def write_records(kv: KV) -> None:
    for number in range(12):
        await kv.put(f"user:{number}", {"name": "Zoë", "part": number / 3, "list": [None, True]})
    await kv.put("user:0", {"name": "changed"})
    await kv.delete("user:1")
    await kv.put("bytes", bytes(range(256)), type="bytes", metadata=b"sample")
    await kv.put("large", b"x" * 2_500_000, type="bytes")
    await kv.put("lasting", "text", type="text", ttl=LONG)
    await kv.add("number", 42)
    await kv.put("indexed", 1, index_entries=[IndexEntry("by-hand", "a", unique=True)])

    for number in range(6):
        record = {"mail": f"m{number}@example.org", "city": f"c{number % 2}"}
        await members(kv).create(str(number), record)
    await patterns.Counter(kv, "views", of="/home").add(7)
    for _ in range(5):
        await patterns.ShardedCounter(kv, "likes", shards=4).add(2)
    await patterns.Expiring(kv, "cart", ttl=LONG).put("ann", ["book"])
    await limiter(kv).check("ann")
    await cache(kv).set("valid", "A", tags=["kept"])
    await cache(kv).set("invalid", "B", tags=["changed"])
    await cache(kv).invalidate("changed")
    token, _ = await patterns.SessionStore(kv, ttl=LONG, lifetime=LONG).create("ann", data={"a": 1})
    await kv.put("token", token)
    async with patterns.FeatureFlags(kv) as flags:
        await flags.set("search", percentage=50, users=["ann"])
    await patterns.chunked.put(kv, "film", bytes(range(250)) * 6000)
    await patterns.batch_put(kv, {"batch:1": 1, "batch:2": 2})

    for number in range(3 if HAS_STREAMS else 0):
        await patterns.Stream(kv, "log", ttl=LONG, max_length=2).append(number)
    if HAS_STREAMS:
        chats = patterns.Queue(kv, "chats")
        for value in ("a1", "a2", "b1", "a3"):
            await chats.put(value, group=value[0])
        await chats.pause("b")
        await chats.debounce("summary", key="summary", delay=LONG)
    if HAS_LOCKS:
        mails = patterns.Queue(kv, "mails")
        await mails.put("fails")
        async for job in mails.consume(max_attempts=1):
            async with job:
                raise RuntimeError("no mail server")
            break
        await mails.put("second")
        await mails.put("first", priority=1, key="once")
        await mails.put("later", delay=LONG)
    if HAS_NAMESPACES:
        await patterns.Queue(kv, "reports").schedule("leap", "sales", cron="30 9 29 2 *")
        await kv.put("service", "up", lease=await kv.leases.grant(ttl=LONG))


async def describe_records(kv: KV) -> Description:
    sessions = patterns.SessionStore(kv, ttl=LONG, lifetime=LONG)
    session = await sessions.get((await kv.get("token")).value)
    users = ("ann", *(f"user{number}" for number in range(16)))
    async with patterns.FeatureFlags(kv) as flags:
        enabled = [user for user in users if flags.is_enabled("search", {"user_id": user})]
    # The window of a rate limit is at most a year long. Later, only newer releases check its key.
    has_lapsed = datetime.now(UTC) - (await kv.get("token")).updated_at > timedelta(days=360)
    found = {
        "values": [entry.value async for entry in kv.scan("user:")],
        "metadata": (await kv.get("bytes", type="bytes")).metadata.decode(),
        "index": [entry.key for entry in (await kv.list(index="by-hand", value="a")).entries],
        "collection": [entry.key for entry in await members(kv).find("city", "c1")],
        "unique index": (await members(kv).get_by("mail", "m2@example.org")).key,
        "counter": int(await patterns.Counter(kv, "views", of="/home").get()),
        "sharded counter": int(await patterns.ShardedCounter(kv, "likes", shards=4).get()),
        "expiring": (await patterns.Expiring(kv, "cart", ttl=LONG).get("ann")).value,
        "rate limit is used": (await limiter(kv).peek("ann")).remaining == 0 or has_lapsed,
        "cache": [await cache(kv).get("valid"), await cache(kv).get("invalid")],
        "session": [session.user, session.data, len(await sessions.of_user("ann"))],
        "flag": enabled,
        "chunked": _digest(await patterns.chunked.get(kv, "film")),
    }
    if HAS_LOCKS:
        mails = patterns.Queue(kv, "mails")
        counts = await mails.statistics()
        found["queue"] = [counts.waiting, counts.delayed, [job.value async for job in mails.dead()]]
    if HAS_NAMESPACES:
        counts = await patterns.Queue(kv, "reports").statistics()
        found["cron jobs"] = counts.waiting + counts.delayed
        found["lease"] = getattr(await kv.get("service"), "lease", None)
    if HAS_STREAMS:
        found["stream"] = [[one.id, one.value] for one in await patterns.Stream(kv, "log").last(9)]
        counts = await patterns.Queue(kv, "chats").statistics()
        found["jobs of groups"] = [counts.waiting, counts.delayed]
    return found


async def write_holders(kv: KV) -> list[object]:
    """Take what a process holds only while it runs."""
    if not HAS_LOCKS:
        return []
    await (jobs := patterns.Queue(kv, "exports")).put("running")
    job = await anext(consumer := jobs.consume(lease=LONG))
    term = await anext(
        terms := aiter(patterns.Election(kv, "scheduler", candidate="cid", ttl=LONG))
    )
    return [
        consumer,
        terms,
        await term.__aenter__(),
        await job.__aenter__(),
        await patterns.Lock(kv, "invoice:7", ttl=LONG, owner="ann").acquire(),
        await patterns.Semaphore(kv, "printers", permits=2, ttl=LONG, owner="bob").acquire(),
    ]


async def describe_holders(kv: KV) -> Description:
    if not HAS_LOCKS:
        return {}
    lock = await patterns.Lock(kv, "invoice:7").line()
    semaphore = await patterns.Semaphore(kv, "printers", permits=2).line()
    return {
        "lock": [holder.owner for holder in lock.holders],
        "semaphore": [holder.owner for holder in semaphore.holders],
        "election": await patterns.Election(kv, "scheduler").leader(),
        "running jobs": (await patterns.Queue(kv, "exports").statistics()).running,
    }


async def write_namespaces(kv: KV) -> None:
    if not HAS_NAMESPACES:
        return
    await kv.namespaces.create("shop", history=600, quota=1 << 30)
    await kv.namespaces.create("spread", partitions=2)
    for number in range(6):
        await kv.namespace("shop").put(f"item:{number}", number)
        await kv.namespace("spread").put(f"item:{number}", -number)
    if HAS_EVICTION:
        await kv.namespaces.create("pages", quota=1 << 26, evict=True)
        await kv.namespace("pages").put("home", "<p>")


async def describe_namespaces(kv: KV) -> Description:
    return {
        f"namespace {one.name}": [
            [one.partitions, one.quota, getattr(one, "evict", False)],
            await describe_keys(kv.namespace(one.name)),
        ]
        for one in (await kv.namespaces.list() if HAS_NAMESPACES else ())
        if one.name != "default"
    }


async def describe_keys(kv: KV) -> Description:
    """The stored form of each record, except for those that expire within decades."""
    soon = datetime.now(UTC) + timedelta(seconds=LONG // 9)
    return {
        f"key {entry.key}": [_digest(entry.value), entry.version, entry.revision]
        async for entry in kv.scan("", type="bytes")
        if entry.expires_at is None or entry.expires_at > soon
    }


def _digest(value: bytes) -> str:
    return hashlib.sha256(value).hexdigest()[:12]


async def describe(kv: KV) -> Description:
    found = await describe_keys(kv)
    for part in (describe_records, describe_holders, describe_namespaces):
        found |= await part(kv)
    return found


async def command(*arguments: str) -> None:
    """Run a command in this process, because starting one takes longer than most commands."""
    status = await asyncio.to_thread(COMMANDS, list(arguments), standalone_mode=False)
    if status:
        raise RuntimeError(f"kvorum {' '.join(arguments)} has failed")


async def start_cluster() -> None:
    """A cluster accepts users only if it has TLS."""
    await command("cluster", "up", "--dir", "cluster", "--base-port", "0", *["--tls"] * HAS_LOCKS)
    if HAS_LOCKS:
        files = {"CA": "ca.crt", "CERT": "admin.crt", "KEY": "admin.key"}
        os.environ |= {f"KVORUM_TLS_{one}": f"cluster/certs/{file}" for one, file in files.items()}


def remove_certificates() -> None:
    """Private keys do not belong in a repository. The nodes also start without them."""
    shutil.rmtree("cluster/certs", ignore_errors=True)
    for name in ("CA", "CERT", "KEY"):
        os.environ.pop(f"KVORUM_TLS_{name}", None)
    path = Path("cluster/cluster.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"flags": []}, indent=2))


async def write_user(target: str) -> Description:
    if not HAS_LOCKS:
        return {}
    await command("role", "set", "reader", "--read", "user:", "--target", target)
    await command("user", "add", "ann", "--role", "reader", "--target", target)
    return {"access": {"ann": ["reader"], "reader": ["user:"]}}


async def write_cluster(stack: AsyncExitStack, held: list[object]) -> dict[str, Description]:
    expected = {}
    nodes = json.loads(await asyncio.to_thread(Path("cluster/cluster.json").read_text))["nodes"]
    target = "kvorum://" + ",".join(node["address"] for node in nodes)
    kv = await stack.enter_async_context(kvorum.open(target, timeout=TIMEOUT_SECONDS))
    await write_records(kv)
    held += await write_holders(kv)
    access = await write_user(target)
    expected["plain.snap"] = await describe(kv) | access
    await command("snapshot", "save", "plain.snap", "--target", target)
    await write_namespaces(kv)
    expected["cluster"] = expected["full.snap"] = await describe(kv) | access
    await command("snapshot", "save", "full.snap", "--target", target)
    return expected


async def write_directory(stack: AsyncExitStack, held: list[object]) -> Description:
    async with kvorum.open("./directory", timeout=TIMEOUT_SECONDS) as kv:
        await write_records(kv)
        await write_namespaces(kv)
    kv = await stack.enter_async_context(kvorum.open("./directory", timeout=TIMEOUT_SECONDS))
    held += await write_holders(kv)
    return await describe(kv)


async def main() -> None:
    stack, held = AsyncExitStack(), list[object]()
    try:
        await start_cluster()
        expected = await write_cluster(stack, held)
    finally:
        await command("cluster", "down", "--dir", "cluster")
    await asyncio.to_thread(remove_certificates)
    expected["directory"] = await write_directory(stack, held)
    await asyncio.to_thread(Path("expected.json").write_text, json.dumps(expected, indent=1))
    # Closing the stores would release the locks. A crash also leaves writes only in the log.
    os._exit(0)


if __name__ == "__main__":
    logging.getLogger("kvorum.patterns").setLevel(logging.CRITICAL)  # One job fails on purpose.
    asyncio.run(main())
