"""Programs in two languages and of two releases share a collection, and are compared with a list.

They start in a random order, each with some of the indexes. `INDEX_SEEDS=1000` runs more seeds.
"""

import ast
import asyncio
import os
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster.processes import free_ports
from tests.support.node.served import config_at, serving
from tests.support.releases import PREVIOUS
from tests.support.typescript import connected
from tests.support.workers import CURRENT, Worker, worker

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

type Record = dict[str, Any]
type Client = Callable[..., Awaitable[Any]]

INDEXES = {
    "seat": (["seatCode"], ["text"], True),
    "state": (["state"], ["text"], False),
    "tags": (["tags"], ["text"], False),
    "due": (["user", "due"], ["integer", "integer"], False),
    "slot": (["user", "slotNumber"], ["integer", "integer"], True),
}
"""The keys, the types, and whether the index is unique."""
VALUES: dict[str, list[Any]] = {
    "user": [1, 2],
    "seatCode": [..., None, *"ABCDEFGH"],
    "state": [..., ..., "new", "paid", "sent"],
    "tags": [..., [], ["a"], ["a", "b"], ["c", "b", "c"]],
    "due": [..., None, 1, 2, 3],
    "slotNumber": [..., None, 1, 2, 3, 4, 5],
}
"""An ellipsis stands for an absent key."""
NEW = ("model", "dict", "typescript")

PYTHON = """
import kvorum
from kvorum.patterns.sync import Collection, Index, Unique
from pydantic import BaseModel, ConfigDict, Field

class Ticket(BaseModel):
    model_config = ConfigDict(populate_by_name=True)
    user: int
    seat_code: str | None = Field(None, alias="seatCode")
    state: str = "new"
    tags: list[str] = []
    due: int | None = None
    slot_number: int | None = Field(None, alias="slotNumber")

kv, running = kvorum.open_sync(target, timeout=60), {}

def start(has_model, name, indexes):
    names = {"seatCode": "seat_code", "slotNumber": "slot_number"} if has_model else {}
    declared = {}
    for index, one in indexes.items():
        by = tuple(names.get(key, key) for key in one["fields"])
        types = tuple({"text": str, "integer": int, None: None}[kind] for kind in one["types"])
        if len(by) == 1:
            by, types = by[0], types[0]
        declared[index] = (Unique if one["unique"] else Index)(by, type=types)
    running[has_model] = Collection(kv, name, indexes=declared, type=Ticket if has_model else None)

def call(has_model, method, first=None, second=None):
    tickets = running.get(has_model)
    try:
        if method == "start":
            return start(has_model, first, second)
        if method == "put":
            return tickets.put(first, Ticket(**second) if has_model else second)
        if method == "update":
            return tickets.update(first, second)
        if method == "reindex":
            return [one.id for one in tickets.reindex().conflicts]
        if method == "drop_index":
            return tickets.drop_index(first)
        bounds = {side: tuple(one) if type(one) is list else one for side, one in second.items()}
        if method == "scan":
            return [one.key for one in tickets.scan(first, **bounds, page_size=2)]
        found = getattr(tickets, method)(first, **bounds)
        return [one.key for one in found] if method == "find" else found
    except kvorum.KvorumError as error:
        return f"{type(error).__name__}: {error}"
"""

TYPESCRIPT = """(async () => {
    if (method === "start") return void (globalThis.tickets = await Collection.open(kv, a, b));
    if (method === "put") return tickets.put(a, b);
    const [wanted, ids] = ["value" in b ? b.value : range(b), []];
    let options = method === "scan" ? { limit: 2 } : {};
    do {
        const { entries, cursor } = await tickets.find(a, wanted, options);
        ids.push(...entries.map(({ id }) => id));
        options = { ...options, cursor };
    } while (options.cursor);
    return ids;
})().catch((error) => {
    if (error.reason === "UNIQUE_VIOLATION" || /the index "/.test(error.message)) return `${error}`;
    throw error;
})"""


def values_in(record: Record, index: str, *, has_defaults: bool = True) -> list[Any]:
    """The values by which a record is found, in a form that Python can sort."""
    record = {"state": "new"} | record if has_defaults else record
    first, *later = (record.get(key) for key in INDEXES[index][0])
    if later:
        return [ranked([first, *later])]
    return first if isinstance(first, list) else [] if first is None else [first]


def ranked(value: Any) -> Any:
    return [-1 if one is None else one for one in value] if isinstance(value, list) else value


def selects(bounds: Record, value: Any) -> bool:
    given = {side: ranked(one) for side, one in bounds.items()}
    start, end, prefix = (given.get(side) for side in ("start", "end", "prefix"))
    compares_none = isinstance(end, list) and start == end[:1] == value[:1] and value[1] == -1
    return (
        value == given.get("value", value)
        and (prefix is None or value[: len(prefix)] == prefix)
        and (start is None or value >= start)
        and (end is None or value < end)
        and not compares_none
    )


class World:
    """One collection, its programs, and the records that it must have."""

    def __init__(self, kv: KV, clients: dict[str, Client], seed: int, seen: Counter[str]) -> None:
        self.kv, self.clients, self.name, self.seen = kv, clients, f"ticket{seed}", seen
        self.chance = random.Random(seed)
        self.pick = self.chance.choice
        self.records: dict[str, Record] = {}
        self.running: dict[str, Record] = {}
        self.enforced = set[str]()
        """The unique indexes on which a write of this release has relied."""
        self.correcting = set[str]()
        """The programs whose `reindex` has found conflicts."""

    async def call(self, program: str, method: str, *arguments: Any) -> Any:
        result = await self.clients[program](method, *arguments)
        print(self.name, program, method, arguments, "->", result)  # pytest shows the history.
        if program in NEW:
            kind = "write" if method in ("put", "update") else method
            self.seen[kind] += 1
            self.seen[f"refused {kind}"] += isinstance(result, str)
        return result

    async def run(self) -> None:
        order = self.chance.sample([*self.clients], k=len(self.clients))
        steps = [self.write] * 6 + [self.search] * 6 + [self.reindex, self.deploy] * 2
        for program in order:
            await self.deploy(program)
            for _ in range(self.pick([0, 2, 6, 12])):
                await self.pick([*steps, self.erase, self.drop])(self.pick([*self.running]))
        await self.finish()

    async def finish(self) -> None:
        """After the `reindex` of the model, nothing is refused."""
        for program in NEW:
            await self.start(program, self.declare(INDEXES, is_typed=True))
        while conflicts := await self.call("model", "reindex"):
            assert isinstance(conflicts, list), "refused reindex"
            await self.kv.delete(f"{self.name}:{conflicts[0]}")
            del self.records[conflicts[0]]
        for program in NEW:
            assert await self.put(program, program, {"user": 3}), "refused write"
            for index in INDEXES:
                assert await self.compare(program, "find", index, {}), "refused search"

    def declare(self, names: Any, *, is_typed: bool) -> Record:
        return {
            name: {"fields": keys, "types": types if is_typed else [None] * len(keys), "unique": u}
            for name, (keys, types, u) in INDEXES.items()
            if name in names
        }

    async def start(self, program: str, indexes: Record) -> None:
        self.running[program] = indexes
        self.correcting.discard(program)
        assert await self.call(program, "start", self.name, indexes) is None

    async def deploy(self, program: str) -> None:
        names = self.chance.sample([*INDEXES], k=self.pick([1, 3, 5, 5]))
        await self.start(program, self.declare(names, is_typed=self.chance.random() < 0.8))

    async def reindex(self, program: str) -> None:
        """Another process writes at the same time."""
        if program != "typescript":
            process = program.startswith("old")
            others = [
                o for o in self.running if o == "typescript" or o.startswith("old") != process
            ]
            writes = [self.write(self.pick(others))] if others else []
            conflicts, *_ = await asyncio.gather(self.call(program, "reindex"), *writes)
            if program in NEW and conflicts:
                self.correcting.add(program)

    async def drop(self, program: str) -> None:
        if program != "typescript":
            await self.call(program, "drop_index", index := self.pick([*INDEXES]))
            self.enforced.discard(index)

    async def write(self, program: str) -> None:
        picked = {key: self.pick(values) for key, values in VALUES.items()}
        record = {key: one for key, one in picked.items() if one is not ...}
        key = self.pick("abcdef")
        if key in self.records and program != "typescript" and self.chance.random() < 0.4:
            field = self.pick([*record])
            await self.put(program, key, {field: record[field]}, method="update")
        else:
            await self.put(program, key, record)

    async def put(self, program: str, key: str, fields: Record, method: str = "put") -> bool:
        if isinstance(await self.call(program, method, key, fields), str):
            return False
        stored = await self.kv.get_value(f"{self.name}:{key}")
        wanted = (self.records[key] if method == "update" else {}) | fields
        assert all(values_in(stored, one) == values_in(wanted, one) for one in INDEXES)
        self.records[key] = stored
        if program in self.correcting:
            pass  # It may write the records of its conflicts, while other conflicts remain.
        elif program in NEW:
            self.enforced |= {name for name, one in self.running[program].items() if one["unique"]}
        for index in self.enforced:
            values = [str(v) for one in self.records.values() for v in values_in(one, index)]
            values = [one for one in values if "-1" not in one]
            assert len(values) == len({*values}), f"repeated unique value in {index}"
        return True

    def bounds(self, index: str) -> Record:
        if len(keys := INDEXES[index][0]) > 1:
            user, later = self.pick(VALUES["user"]), self.pick([None, 1, 2, 3])
            value = [user, later]
            options = [{"prefix": [user]}, {"start": [user], "end": [user, later or 3]}]
            options += [{"start": [user, later or 1], "end": [user, 9]}]
        else:
            texts = "abc" if index == "tags" else VALUES[keys[0]][2:]
            options = [{"prefix": (value := self.pick(texts))[0]}]
        return self.pick([{}, {"value": value}, {"start": value}, {"end": value}, *options])

    def answers(self, program: str, index: str, bounds: Record) -> list[list[str]]:
        """A program without the model reads its defaults only if the catalog has them."""
        found: list[list[str]] = []
        for has_defaults in (True,) if program == "model" else (True, False):
            selected = {
                key: [
                    value
                    for value in values_in(record, index, has_defaults=has_defaults)
                    if selects(bounds, value)
                ]
                for key, record in self.records.items()
            }
            found.append([key for _, key in sorted((min(v), k) for k, v in selected.items() if v)])
        return found

    async def search(self, program: str) -> None:
        method = self.pick(["find", "scan"] + ["count"] * (program != "typescript"))
        index = self.pick([*self.running[program]])
        await self.compare(program, method, index, self.bounds(index))

    async def compare(self, program: str, method: str, index: str, bounds: Record) -> bool:
        found = await self.call(program, method, index, bounds)
        if program in NEW and not isinstance(found, str):
            answers = self.answers(program, index, bounds)
            assert found in ([*map(len, answers)] if method == "count" else answers), self.records
            self.seen["found"] += bool(found)
        return not isinstance(found, str)

    async def erase(self, program: str) -> None:
        if program in ("model", "dict"):
            bounds = self.bounds(index := self.pick([*self.running[program]]))
            answers = [{*one} for one in self.answers(program, index, bounds)]
            count = await self.call(program, "delete_all", index, bounds)
            left = {one.key.partition(":")[2] for one in await self.kv.list(f"{self.name}:")}
            deleted = self.records.keys() - left
            assert not deleted if isinstance(count, str) else deleted in answers, self.records
            self.records = {key: one for key, one in self.records.items() if key in left}


def python(process: Worker) -> list[Client]:
    """A program with the model, and one without it. They take turns in the process."""
    turn = asyncio.Lock()

    async def call(*arguments: Any) -> Any:
        async with turn:
            return ast.literal_eval(await process.run_async(f"call{arguments!r}"))

    return [partial(call, has_model) for has_model in (True, False)]


async def test_each_answer_is_that_of_a_list_or_an_error(example: Path, tmp_path: Path) -> None:
    config, seen = config_at(tmp_path / "n1", *free_ports(1)), Counter[str]()
    target = f"kvorum://{config.listen}"
    async with (
        serving(config),
        kvorum.open(target, timeout=60) as kv,
        connected(example, addresses=[str(config.listen)]) as ts,
    ):
        with worker(CURRENT, tmp_path, target) as new, worker(PREVIOUS, tmp_path, target) as old:
            await asyncio.gather(new.run_async(PYTHON), old.run_async(PYTHON))
            clients: dict[str, Client] = {
                **dict(zip(("model", "dict"), python(new), strict=True)),
                "typescript": lambda method, a, b: ts(TYPESCRIPT, method=method, a=a, b=b),
                **dict(zip(("old model", "old dict"), python(old), strict=True)),
            }
            for seed in range(int(os.environ.get("INDEX_SEEDS", "15"))):
                await World(kv, clients, seed, seen).run()
    print(seen)
    for method in ("write", "find", "scan", "count"):
        assert seen[f"refused {method}"] < seen[method] / 2, seen
    assert seen["found"] > seen["find"] / 2, seen
