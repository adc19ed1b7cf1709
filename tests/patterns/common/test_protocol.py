"""Checks the patterns against proto/patterns.md, and against its test vectors.

Programs in other languages rely on both, so a vector must never change.
"""

import asyncio
import json
import re
import secrets
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from google.protobuf import text_format

import kvorum
from kvorum import KV, keys
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.patterns import (
    Cache,
    Collection,
    Counter,
    Expiring,
    FeatureFlags,
    Index,
    Lock,
    Queue,
    RateLimiter,
    SessionStore,
    Stream,
    Unique,
)
from kvorumpb.v1.command_pb2 import Transaction, TransactionResult
from kvorumpb.v1.kv_pb2 import TxnRequest
from tests.support.client.job_vectors import check_job
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.served import config_at, serving
from tests.support.sources import ROOT
from tools.support.wire_client import WireClient

PAGE = (ROOT / "proto/patterns.md").read_text("utf-8")
VECTORS = json.loads((ROOT / "proto/vectors.json").read_bytes())


def block_below(heading: str) -> str:
    [block] = re.findall(rf"^## {heading}\n.*?^```\w+\n(.*?)^```", PAGE, re.M | re.S)
    return str(block)


async def test_each_pattern_escapes_text(memory: KV) -> None:
    for vector in VECTORS["escapes"]:
        text, escaped = vector["text"], vector["escaped"]
        await Counter(memory, "n", of=text).add()
        await Expiring(memory, "n", ttl=600).put(text, 1)
        await Collection(memory, "n").put(text, 1)
        await Cache(memory, "n", ttl=600).set(text, 1)
        await Cache(memory, "n", ttl=600).invalidate(text)
        for prefix in ("counter:n:", "expiring:n:", "n:", "cache:n:e:", "cache:n:t:"):
            assert await memory.exists(prefix + escaped)
        rule = RateLimiter(memory, "n", limit=1, window=1).rule(text)
        assert rule.key == f"rate_limit:n:{escaped}"
        _, session = await SessionStore(memory, ttl=600).create(text)
        assert len(await memory.list(index="session.user", value=f"{escaped}:{session.id}")) == 1
        async with Lock(memory, text):
            assert len(await memory.list(f"lock:{escaped}:")) == 1


async def test_the_keys_of_a_stream(memory: KV) -> None:
    for vector in VECTORS["streams"]:
        await Stream(memory, vector["name"]).append("hello")
        stored = await memory.list(vector["prefix"])
        endings = [entry.key.removeprefix(vector["prefix"]) for entry in stored]
        assert endings == ["0000000000000000001", "state"]


async def test_text_that_does_not_fit_is_hashed(memory: KV) -> None:
    for vector in VECTORS["hashed_keys"]:
        text = vector["text"] * vector["times"]
        expected = vector["key"] or vector["prefix"] + keys.escape(text)
        assert Counter(memory, "views", of=text).key == expected
    for vector in VECTORS["hashed_tags"]:
        text = vector["text"] * vector["times"]
        await Cache(memory, "n", ttl=600).invalidate(text)
        assert await memory.exists(f"cache:n:t:{vector['tag'] or text}")


def index_value(written: Any) -> Any:
    match written:
        case list():
            return tuple(map(index_value, written))
        case {"integer": text}:
            return int(text)
        case {"time": text}:
            return datetime.fromisoformat(text)
        case _:
            return written


async def test_index_values(memory: KV) -> None:
    records = Collection(memory, "n", indexes={"i": Index(index_value)})
    for vector in VECTORS["index_values"]:
        await records.put("1", vector["value"])
        assert len(await memory.list(index="n:i", value=bytes.fromhex(vector["hex"]))) == 1, vector


async def test_tokens_of_sessions(memory: KV) -> None:
    for vector in VECTORS["sessions"]:
        life = {"user": "ann", "idle_ms": 600_000, "ends": False}
        await memory.put(vector["life_key"], life, ttl=600)
        await memory.put(f"session:{vector['token'][:16]}:data", {}, ttl=600)
        assert await SessionStore(memory, ttl=600).get(vector["token"]) is not None


async def test_decisions_of_flags(memory: KV) -> None:
    for name, flag in VECTORS["flags"].items():
        await memory.put(f"flag:{name}", flag)
    async with FeatureFlags(memory) as flags:
        for vector in VECTORS["decisions"]:
            got = flags.explain(vector["flag"], {"user_id": vector["user"], **vector["attributes"]})
            assert (got.enabled, got.bucket) == (vector["enabled"], vector["bucket"])
            assert got.variant == (vector["variant"] or ("on" if got.enabled else "off"))


async def test_places_of_jobs(memory: KV) -> None:
    for vector in VECTORS["jobs"]:
        options = dict(vector["options"])
        at, delay_ms = options.pop("at", None), options.pop("delayMs", None)
        job = await Queue(memory, "mails").put(
            "a", at=at and datetime.fromisoformat(at), delay=delay_ms and delay_ms / 1000, **options
        )
        await check_job(memory, vector, job)


async def test_the_records_of_the_page(memory: KV) -> None:
    await Collection(memory, "n", indexes={"email": Unique("email")}).put("1", {})
    [catalog] = await memory.list("collection:n")
    assert catalog.value == json.loads(block_below("Collections"))
    await memory.put("flag:checkout", block_below("Feature flags"), type="text")
    async with FeatureFlags(memory) as flags:
        assert flags.is_enabled("checkout", {"user_id": 42})


@dataclass(frozen=True)
class OtherProgram:
    """Sends the transactions of the page to the namespace of `kv`, with plain gRPC."""

    wire: WireClient
    kv: KV
    hash_tag: str

    async def send(self, text: str, id: str) -> TransactionResult:
        text = text.replace("TIME", f"{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}").replace("ID", id)
        text = re.sub("mails|invoice", rf"{self.hash_tag}\g<0>", text)
        transaction = text_format.Parse(text, Transaction())
        request = TxnRequest(namespace=self.kv.namespace_name, transaction=transaction)
        result: TransactionResult = (await self.wire.kv(request, seconds=DEADLINE_SECONDS)).result
        return result


@pytest.fixture(params=["", "{tag}"], ids=["default", "partitioned"])
async def other(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[OtherProgram]:
    config = config_at(tmp_path, *free_ports(1))
    async with (
        serving(config),
        WireClient(config.listen) as wire,
        kvorum.open(config.listen, timeout=DEADLINE_SECONDS) as kv,
    ):
        if request.param:
            await kv.namespaces.create("parts", partitions=4)
        yield OtherProgram(wire, kv.namespace("parts") if request.param else kv, request.param)


@pytest.mark.slow
async def test_a_worker_runs_and_retries_the_job_of_the_page(other: OtherProgram) -> None:
    queue = Queue(other.kv, f"{other.hash_tag}mails")
    usual, urgent = secrets.token_hex(8), secrets.token_hex(8)
    await other.send(block_below("Add a job"), usual)
    await other.send(block_below("Add a job").replace("a0", "Z8"), urgent)
    attempts = []
    async for job in queue.consume(backoff=0.001):
        async with job:
            attempts.append((job.id, job.value))
            if len(attempts) == 2:
                raise ValueError("this attempt fails")
        if len(attempts) == 3:
            break
    assert attempts == [(one, {"to": "ann"}) for one in (urgent, usual, usual)]
    assert len(await other.kv.list("queue:")) == 0


@pytest.mark.slow
async def test_the_lock_of_the_page_and_pythons_exclude_each_other(other: OtherProgram) -> None:
    name, caller = f"{other.hash_tag}invoice:7", secrets.token_hex(8)
    lock, key = Lock(other.kv, name), 'key: "lock:invoice%3A7:ID"'
    renew = f"operations {{ touch {{ {key} ttl_ms: 600000 }} }}"
    taken = await other.send(block_below("Try a lock"), caller)
    assert taken.succeeded
    assert (await other.send(renew, caller)).results[0].touch.touched
    assert await Lock(other.kv, name, wait=0).acquire() is None

    waiting = asyncio.create_task(lock.acquire())
    while not (line := await lock.line()).waiting:
        assert not waiting.done()
    assert [holder.owner for holder in line.holders] == ["web-1"]
    await other.send(f"operations {{ delete {{ {key} }} }}", caller)
    held = await waiting
    assert held is not None
    assert held.fencing_token > taken.revision
    assert not (await other.send(renew, caller)).results[0].touch.touched
    assert not (await other.send(block_below("Try a lock"), secrets.token_hex(8))).succeeded
    assert await lock.release(held)


@pytest.mark.slow
async def test_a_caller_of_the_page_waits_between_two_of_python(other: OtherProgram) -> None:
    name, caller = f"{other.hash_tag}invoice:7", secrets.token_hex(8)
    first, last = Lock(other.kv, name), Lock(other.kv, name)

    async def attempt() -> tuple[int, list[str]]:
        """Return the revision, and the keys of the callers ahead."""
        result = await other.send(block_below("Wait for a lock"), caller)
        records = sorted(result.results[1].list.records, key=lambda one: one.created_revision)
        keys = [record.key.decode() for record in records]
        return result.revision, keys[: [key.endswith(caller) for key in keys].index(True)]

    held = await first.acquire()
    assert held is not None
    revision, [ahead] = await attempt()
    waiting = asyncio.create_task(last.acquire())
    while len((await first.line()).waiting) < 2:
        assert not waiting.done()
    async with other.kv.watch(key=ahead, since=revision, puts=False) as watch:
        assert await first.release(held)
        await anext(watch)
    token, nobody = await attempt()
    assert nobody == []
    assert [holder.owner for holder in (await first.line()).holders] == ["web-1"]
    assert not waiting.done()

    await other.send('operations { delete { key: "lock:invoice%3A7:ID" } }', caller)
    later = await waiting
    assert later is not None
    assert held.fencing_token < token < later.fencing_token
    assert await last.release(later)
