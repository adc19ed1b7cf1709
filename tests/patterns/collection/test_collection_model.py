"""Writers with old, new and no definitions run during `reindex` and `drop_index`, and crash.

A seeded scheduler orders the calls of all programs, and ends programs before or after a call. The
store is compared with a model after each write, and each search with the records at its revision.
"""

import asyncio
import json
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any
from unittest.mock import patch

import pytest

from kvorum import KV, Conflict, IndexIncomplete, IndexRequired, UniqueViolation
from kvorum.patterns import Collection, Index, Unique
from kvorum.patterns.collection import Catalogs, reindexing
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.seeds import seeds

pytestmark = pytest.mark.slow

OLD = {"mail": Unique("mail")}
NEW = OLD | {"nick": Unique("nick"), "tags": Index("tags")}
NEWER = NEW | {"upper": Unique(lambda user: user["mail"].upper())}
MODEL: dict[str, Callable[[Any], list[str]]] = {
    "mail": lambda user: [user["mail"]],
    "nick": lambda user: [user["nick"]] if user["nick"] else [],
    "tags": lambda user: sorted(set(user["tags"])),
    "upper": lambda user: [user["mail"].upper()],
}
"""The index values of a record, computed without the library."""

IDS = "abcdefg"
STEPS = 60


class Crash(Exception):
    """Ends a program. It starts again without what it has remembered."""


class Program:
    def __init__(self, *, writes: bool) -> None:
        self.writes = writes
        self.listed: dict[str, Any] = {}
        """The records at its last list by index."""


PROGRAM = ContextVar[Program | None]("program", default=None)


class World:
    def __init__(self, kv: KV, seed: int) -> None:
        self.kv, self.chance, self.carry = kv, random.Random(seed), kv._backend.call
        self.turn = asyncio.Lock()
        self.records: dict[str, Any] = {}
        self.seen = Counter[str]()

    async def call(self, call: Call, *, timeout_seconds: float) -> Reply:
        if (program := PROGRAM.get()) is None:
            return await self.carry(call, timeout_seconds=timeout_seconds)
        for _ in range(self.chance.choice((0, 0, 1, 3))):
            async with self.turn:
                await asyncio.sleep(0)
        self.maybe_crash()
        async with self.turn:
            # A crash cancels the other calls of a run, but the store must be checked after each.
            step = asyncio.create_task(self.step(program, call, timeout_seconds))
            try:
                reply = await asyncio.shield(step)
            except asyncio.CancelledError:
                with suppress(UniqueViolation):
                    await step
                raise
        self.maybe_crash()
        return reply

    def maybe_crash(self) -> None:
        if self.chance.random() < 0.01:
            raise Crash

    async def step(self, program: Program, call: Call, seconds: float) -> Reply:
        PROGRAM.set(None)
        reply = await self.carry(call, timeout_seconds=seconds)
        if call.list.HasField("index"):
            program.listed = self.records
        if call.WhichOneof("request") not in ("get", "list"):
            before = self.records
            await self.check_store()
            assert program.writes or self.records == before
        return reply

    async def check_store(self) -> None:
        entries = await self.kv.list("user:")
        self.records = {entry.key.removeprefix("user:"): entry.value for entry in entries}
        catalog = await self.kv.get("collection:user")
        assert catalog is not None
        assert catalog.value["indexes"]["mail"]["complete"]
        for name, index in catalog.value["indexes"].items():
            if index["complete"]:
                for entry in entries:
                    stored = [one.value for one in entry.index_entries if one.index[5:] == name]
                    assert sorted(stored) == MODEL[name](entry.value), (name, entry)
                values = [value for entry in entries for value in MODEL[name](entry.value)]
                assert not index["unique"] or len(set(values)) == len(values), name

    async def run(
        self, indexes: dict[str, Index], work: Callable[[Any], Awaitable[None]], *, writes: bool
    ) -> None:
        PROGRAM.set(Program(writes=writes))
        users = Collection[Any](self.kv, "user", indexes=indexes)
        for _ in range(STEPS if writes else STEPS // 4):
            try:
                await work(users)
            except Crash:
                self.seen["Crash"] += 1
                users = Collection(self.kv, "user", indexes=indexes)
            except IndexRequired as error:
                if error.metadata["index"] != "upper":
                    raise
            except (Conflict, IndexIncomplete, UniqueViolation) as error:
                self.seen[type(error).__name__] += 1

    def user(self) -> dict[str, Any]:
        choice = self.chance.choice
        tags = [choice("pq") for _ in range(choice((0, 1, 2)))]
        return {"mail": choice("uvwxyzUV"), "nick": choice([*"klmnop", *[None] * 6]), "tags": tags}

    async def use(self, users: Collection[Any]) -> None:
        key, user = self.chance.choice(IDS), self.user()
        match self.chance.choice(("put", "update", "atomic", "command", "delete", "find", "find")):
            case "put":
                await users.put(key, user)
            case "update":
                await users.update(key, dict([self.chance.choice([*user.items()])]))
            case "atomic":
                await users.put_to(atomic := self.kv.atomic(), key, user)
                await atomic.commit()
            case "command":
                await Catalogs(self.kv).put(users.key(key), json.dumps(user).encode())
            case "delete":
                await users.delete(key)
            case _ if names := [*users._schema.indexes]:
                await self.search(users, self.chance.choice(names))

    async def search(self, users: Collection[Any], name: str) -> None:
        page, program = await users.find(name), PROGRAM.get()
        assert program is not None
        wanted = [
            (min(values), key)
            for key, user in program.listed.items()
            if (values := MODEL[name](user))
        ]
        assert [(entry.index_value, entry.key) for entry in page] == sorted(wanted)
        self.seen[name] += 1

    async def operate(self, users: Collection[Any]) -> None:
        if self.chance.random() < 0.3:
            await users.drop_index(self.chance.choice(("nick", "tags", "upper", "upper")))
            return
        await users.reindex(restart=self.chance.random() < 0.2)
        for name in users._schema.indexes:
            await self.search(users, name)


@seeds(40, quick=2)
async def test_no_program_weakens_an_index(memory: KV, seed: int) -> None:
    world = World(memory, seed)
    await Collection(memory, "user", indexes=OLD).put("a", world.user())
    await world.check_store()
    with (
        patch.object(memory._backend, "call", world.call),
        patch.object(reindexing, "PAGE_RECORDS", 2),
    ):
        async with asyncio.TaskGroup() as tasks:
            for indexes in ({}, OLD, NEW, NEWER):
                tasks.create_task(world.run(indexes, world.use, writes=True))
            for indexes in (NEWER, OLD if seed % 2 else NEW)[: 1 + (seed % 3 == 2)]:
                tasks.create_task(world.run(indexes, world.operate, writes=False))
    assert world.seen["Crash"] > 0
    assert world.seen["mail"] > 0

    users = Collection[Any](memory, "user", indexes=NEWER)
    while conflicts := (await users.reindex(restart=True)).conflicts:
        await users.delete(conflicts[0].id)
    await world.check_store()
    assert await users.count("upper") == len(world.records)
    assert not await memory.list("collection:user:")
