"""The data of all patterns works after `kvorum export` and `kvorum import` into a new store.

The records get new revisions there. The new store is tried at each revision at which a new revision
can equal one that a pattern has stored, and with other numbers of partitions.
"""

import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

from kvorum import KV, limits
from kvorum._programs.cli_base.store import OpenStore
from kvorum.patterns import (
    Cache,
    Collection,
    Counter,
    Election,
    Expiring,
    FeatureFlags,
    Lock,
    Queue,
    Semaphore,
    SessionStore,
    ShardedCounter,
    Stream,
    Unique,
    chunked,
)
from tests.support.client.jobs import finish, take
from tests.support.command_line import kvorum

pytestmark = pytest.mark.slow

TTL = 3600
NAMES = ("{a}", "{b}:c")


class Program:
    """Uses each pattern with a name and a number. The hash tags suit any partitions."""

    def __init__(self, kv: KV, tokens: list[str]) -> None:
        self.kv, self.tokens = kv, tokens
        self.cache = Cache(kv, "{pages}", ttl=TTL)
        self.users = Collection(kv, "{user}", indexes={"name": Unique("name")})
        self.queue = Queue(kv, "{jobs}")
        self.timers = Queue(kv, "{timers}")
        self.reports = Queue(kv, "{reports}")
        self.sessions = SessionStore(kv, name="{session}", ttl=TTL)
        self.flags = FeatureFlags(kv, name="{flag}")
        self.carts = Expiring(kv, "cart", ttl=TTL)
        self.stream = Stream(kv, "log", ttl=TTL, max_length=2)
        self.counters = Counter(kv, "views"), ShardedCounter(kv, "{hits}")

    async def write_cache(self, name: str, number: int) -> None:
        await self.cache.invalidate(name)
        await self.cache.set(name, number, tags=[name])
        if number % 2:
            await self.cache.invalidate(name)

    async def write_chunked(self, name: str, number: int) -> None:
        await chunked.put(self.kv, name, bytes([number]) * (number + 1), chunk_bytes=2)

    async def write_queue(self, name: str, number: int) -> None:
        await self.timers.schedule(name, number, cron="0 0 29 2 *")
        await self.timers.put(number, delay=TTL)
        await self.queue.put(number, key=name, priority=number)
        if number % 2:
            async with await take(self.queue, max_attempts=1):
                raise ValueError(name)

    async def replace_running_schedule(self, name: str, number: int) -> None:
        """The new value waits in a record of its own until the run has ended."""
        if not await self.reports.schedules():
            await self.reports.schedule("report", "old", every=0.001)
            await take(self.reports, lease=TTL)
        await self.reports.schedule("report", [name, number], cron="0 0 29 2 *")
        assert await self.kv.list("queue:{reports}:next:")

    async def write_others(self, name: str, number: int) -> None:
        await self.users.put(name, {"name": name, "age": number})
        token, _ = await self.sessions.create(name, data={"visits": number})
        self.tokens.append(token)
        await self.flags.set("checkout", percentage=number, users=[name])
        await self.carts.put(name, number)
        await self.stream.append([name, number])
        for counter in self.counters:
            await counter.add(number)
        async with Lock(self.kv, name), Semaphore(self.kv, "pool", permits=2):
            pass

    async def read(self) -> list[Any]:
        """Everything that the patterns return, except for cached values, which may be dropped."""
        sessions = [await self.sessions.get(token) for token in self.tokens]
        statistics = await self.queue.statistics()
        return [
            [await chunked.get(self.kv, name) for name in NAMES],
            [(user.key, user.value) async for user in self.users.scan("name")],
            [session and (session.id, session.user, session.data) for session in sessions],
            await self.flags.list(),
            [(cart := await self.carts.get(name)) and cart.value for name in NAMES],
            [entry.value for entry in await self.stream.last(5)],
            [int(await counter.get()) for counter in self.counters],
            [(job.id, job.value, job.errors) async for job in self.queue.dead()],
            await Election(self.kv, "{leader}").leader(),
            [(job.id, job.key, job.value, job.schedule) for job in await self.timers.schedules()],
            (await self.timers.statistics()).delayed,
            [
                (job.id, job.state, job.value, job.schedule)
                for job in await self.reports.schedules()
            ],
            await finish(self.queue, statistics.waiting),
        ]

    async def cached(self) -> list[Any]:
        return [await self.cache.get(name) for name in NAMES]


WRITES = [
    Program.write_cache,
    Program.write_chunked,
    Program.write_queue,
    Program.replace_running_schedule,
    Program.write_others,
]
type Step = tuple[Callable[[Program, str, int], Awaitable[None]], str, int]
STEPS = st.tuples(st.sampled_from(WRITES), st.sampled_from(NAMES), st.integers(0, 5))


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("export") / "export.jsonl"


def new_store() -> OpenStore:
    return OpenStore("memory:", limits.DEFAULT_TIMEOUT_SECONDS)


async def advance(kv: KV, revision: int) -> None:
    while (await kv.list("padding")).revision < revision:
        await kv.put("padding", 0)


@pytest.mark.slow
@settings(max_examples=10, phases=[Phase.generate])
@given(st.lists(STEPS, min_size=3, max_size=8))
def test_patterns_continue_in_the_new_store(file: Path, steps: list[Step]) -> None:
    tokens: list[str] = []

    async def write(kv: KV) -> set[int]:
        for step, name, number in steps:
            await step(Program(kv, tokens), name, number)
        heads = [await chunked.head(kv, name) for name in NAMES]
        entries = await kv.list("cache:{pages}:e:")
        captured = [one for entry in entries for one in json.loads(entry.metadata)["tags"].values()]
        return {0, *captured, *(head.generation for head in heads if head)}

    async def check(kv: KV) -> None:
        program = Program(kv, tokens)
        for before, after in zip(cached, await program.cached(), strict=True):
            assert after in (before, None)
        for name in NAMES:
            old = await chunked.get(kv, name)
            await chunked.put(kv, name, b"new data", chunk_bytes=2)
            assert await chunked.get(kv, name) == b"new data"
            await (chunked.delete(kv, name) if old is None else chunked.put(kv, name, old))
            await program.cache.invalidate(name)
            assert await program.cache.get(name) is None
            await program.cache.set(name, "new", tags=[name])
            assert await program.cache.get(name) == "new"
        assert await program.read() == expected

    with new_store() as store:
        stored = store.run(write)
        file.write_bytes(kvorum("export").out_bytes)
        cached = store.run(lambda kv: Program(kv, tokens).cached())
        expected = store.run(lambda kv: Program(kv, tokens).read())
    # The import takes one revision, and the first write of chunks takes the next one.
    for revision in sorted({max(one - distance, 0) for one in stored for distance in (1, 2)}):
        with new_store() as store:
            store.run(lambda kv: advance(kv, revision))  # noqa: B023 - it is called at once
            assert kvorum("import", str(file)).status == 0
            store.run(check)


@settings(max_examples=4, phases=[Phase.explicit, Phase.generate])
@given(
    st.lists(STEPS, min_size=3, max_size=8),
    st.lists(st.sampled_from([0, 2, 3, 5]), min_size=2, max_size=3, unique=True),
)
@example(
    [(write, name, number) for write in WRITES for number, name in enumerate(NAMES, 1)],
    [0, 2, 3, 0],
)
def test_patterns_continue_with_other_partitions(
    file: Path, steps: list[Step], partitions: list[int]
) -> None:
    tokens: list[str] = []

    async def write(kv: KV) -> None:
        for number, count in enumerate(partitions):
            await kv.namespaces.create(f"n{number}", partitions=count)
        for step, name, number in steps:
            await step(Program(kv.namespace("n0"), tokens), name, number)

    async def read(kv: KV) -> list[Any]:
        """A merged list raises an error if a key is in a foreign partition."""
        entries = kv.scan(type="bytes")
        stored = [(one.key, one.value, one.metadata, one.index_entries) async for one in entries]
        return [stored, await Program(kv, tokens).read()]

    with new_store() as store:
        store.run(write)
        for number in range(1, len(partitions)):
            file.write_bytes(kvorum("export", "--namespace", f"n{number - 1}").out_bytes)
            ran = kvorum("import", str(file), "--namespace", f"n{number}")
            assert (ran.status, ran.err.count("\n")) == (0, 1), ran.err
        assert store.run(read, f"n{len(partitions) - 1}") == store.run(read, "n0")


@pytest.mark.parametrize("version", ["0fcd557", "current"])
async def test_a_tag_that_gets_the_captured_revision_revives_no_entry(
    memory: KV, version: str
) -> None:
    """An import can write a tag first if it has to retry the chunk with the entry."""
    cache, tag, key = Cache(memory, "pages", ttl=TTL), "cache:pages:t:site", "cache:pages:e:home"
    await cache.invalidate("site")
    await cache.set("home", "stale", tags=["site"])
    entry = await memory.get(key)
    assert entry is not None
    notes = json.loads(entry.metadata)
    if version == "0fcd557":
        metadata = b'{"tags":{"site":%d}}' % (entry.revision + 2)
        await memory.put(key, "stale", metadata=metadata)
        assert await memory.put(tag, None) == entry.revision + 2
    else:
        notes["at"] -= 1  # the import is later than the capture
        notes["tags"]["site"] = await memory.put(tag, None)
        await memory.put(key, "stale", metadata=json.dumps(notes).encode())
    assert await cache.get("home") is None


async def test_a_valid_entry_of_0fcd557_is_served(memory: KV) -> None:
    metadata = b'{"tags":{"site":%d}}' % await memory.put("cache:pages:t:site", None)
    await memory.put("cache:pages:e:home", "valid", metadata=metadata)
    assert await Cache(memory, "pages", ttl=TTL).get("home") == "valid"
