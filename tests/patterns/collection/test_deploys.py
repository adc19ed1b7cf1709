"""Random deploys and rollbacks by the recipes of the manual, compared with a dict of the records.

`DEPLOY_SEEDS=2000` runs more seeds.
"""

import ast
import asyncio
import os
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum import KV, IndexEntry
from kvorum._programs.importer import columns, rows
from kvorum._programs.importer.other_stores import ValueEncoding
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.patterns.collection import Catalogs, reindexing
from tests.support.client import collection_programs as programs
from tests.support.client.collection_programs import Program, Workers, document, value_of
from tests.support.node.served import config_at, serving
from tests.support.releases import PREVIOUS
from tests.support.seeds import seeds
from tests.support.workers import worker

VALUES: dict[str, list[Any]] = {
    "v": [None, 1, 9, 20, 31, 100, 205],
    "mail": [*"pqrstuvw"],
    "code": [1, 2, 3, 4, "x"],
    "tags": [[], [1], [1, 2], [2, 3]],
}


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reindexing, "PAGE_RECORDS", 2)


class Deploys:
    def __init__(self, kv: KV, seed: int, earlier: dict[str, Any]) -> None:
        self.kv, self.chance, self.clients = kv, random.Random(seed), {"": Workers(kv)} | earlier
        self.pick = self.chance.choice
        self.records: dict[str, dict[str, Any]] = {}
        self.complete = (("v", "v", self.pick([False, True])), ("code", "code", False))
        """The indexes that the catalog must have."""
        path, kind = self.pick(["v", "box.v"]), self.pick([*programs.KINDS, "text", "integer"])
        self.app = self.variant(Program(f"user{seed}", path, kind, "", self.complete))

    def variant(self, program: Program) -> Program:
        """The same indexes, with another container and client."""
        release = self.pick(sorted(self.clients))
        container = self.pick(programs.CONTAINERS)
        if release and (container, program.kind) == ("later class", "time") and not self.records:
            container = "pydantic"  # The release would create an index of text.
        return program._replace(container=container, release=release)

    async def call(self, program: Program, *arguments: Any) -> Any:
        result = await self.clients[program.release](tuple(program), *arguments)
        print(program, arguments, result)  # pytest shows the history of a failure.
        return result

    async def run(self) -> None:
        await self.pick([self.search, self.put, self.repair])(self.app)
        for _ in range(3):
            await self.put(self.app)
        steps = [self.deploy, self.add, self.drop, self.change, self.fail, self.damage, self.stray]
        for number in range(self.pick([1, 1, 2, 4])):
            await self.pick(steps)(f"i{number}")
            await self.traffic(self.app)
        stored = {entry.key: entry.value for entry in await self.kv.list(f"{self.app.name}:")}
        wanted = {self.key(key): document(self.app, one) for key, one in self.records.items()}
        assert stored == wanted, "wrong records"

    def key(self, id: str) -> str:
        return f"{self.app.name}:{id}"

    # Calls, which only a repeated unique value may refuse

    async def traffic(self, *running: Program, imports: bool = True) -> None:
        for program in running:
            await self.pick([self.put, self.update, self.load][: 2 + imports])(program)
        for program in running:
            await self.search(program)

    def record(self) -> dict[str, Any]:
        return {field: self.pick(values) for field, values in VALUES.items()}

    def written(self, program: Program, key: str, record: dict[str, Any], error: Any) -> None:
        def repeats(indexes: Any) -> bool:
            return any(
                record[field] is not None and record[field] == one[field]
                for _, field, unique in indexes
                for other, one in self.records.items()
                if unique and other != key
            )

        if error is None:
            assert not repeats(self.complete), "repeated unique value"
            self.records[key] = record
        else:
            assert error.startswith("UniqueViolation"), f"refused write: {error}"
            assert repeats(self.complete + program.indexes), f"refused write: {error}"

    async def put(self, program: Program, key: str = "", **fields: Any) -> None:
        key, record = key or self.pick("abcde"), self.record() | fields
        self.written(program, key, record, await self.call(program, "put", key, record))

    async def update(self, program: Program) -> None:
        key, field = self.pick([*self.records]), self.pick(["mail", "v"])
        error = await self.call(program, "update", key, field, value := self.pick(VALUES[field]))
        self.written(program, key, self.records[key] | {field: value}, error)

    async def load(self, program: Program) -> None:
        """Import a row of a CSV file."""
        key, record = self.pick("abcde"), self.record() | {"v": self.pick(VALUES["v"][1:])}
        flat = document(program._replace(path="v"), record)
        cell = f'"{flat["v"]}"' if isinstance(flat["v"], str) else flat["v"]
        row = {name: str(one) for name, one in flat.items() if name != "v"}
        row |= {"key": key, program.path: str(cell)}
        table, error = columns.Columns(self.key("")), None
        table.fields_of = await columns.indexed_fields(self.kv)
        parsed = await asyncio.to_thread(rows.parse_row, row, "key", ValueEncoding.TYPED, table)
        try:
            await Catalogs(self.kv).put(self.key(key), parsed.value)
        except kvorum.KvorumError as refusal:
            error = f"{type(refusal).__name__}: {refusal}"
        print("import", parsed, error)
        self.written(program._replace(indexes=()), key, record, error)

    async def search(self, program: Program, *, may_fail: bool = False) -> None:
        name, field, _ = index = self.pick(program.indexes)
        bound = self.pick(VALUES["code" if field == "tags" else field][1:])
        side = self.pick(["value", "start", "end", None])
        found = await self.call(program, "find", name, field, {side: bound} if side else {})
        if isinstance(found, str):
            may_fail |= field in ("code", "tags") and "does not fit" in found  # It has two types.
            is_retyped = field == "v" and program.kind != self.app.kind
            has_order = side != "value" or program.kind == "decimal"
            is_allowed = may_fail or index not in self.complete or (is_retyped and has_order)
            assert is_allowed, f"refused search: {found}"
            return

        def rank(value: Any) -> Any:
            value = value_of(program.kind, value) if field == "v" else value
            return isinstance(value, str), value

        entries = sorted(
            (rank(value), key)
            for key, one in self.records.items()
            for value in (one[field] if field == "tags" else [one[field]])
            if value is not None
        )
        at = rank(bound)
        selects = {"value": at.__eq__, "start": at.__le__, "end": at.__gt__, None: bool}[side]
        wanted = [key for value, key in entries if selects(value)]
        assert found == (wanted if program.release else [*dict.fromkeys(wanted)]), "wrong search"

    async def repair(self, program: Program) -> None:
        assert (result := await self.call(program, "reindex")) == 0, f"refused reindex: {result}"

    # Deploys. Each gets an unused name for an index.

    async def deploy(self, _: str) -> None:
        new = self.variant(self.app)
        if self.pick([False, True]):
            await self.repair(new)
        await self.traffic(new, self.app)
        self.app = self.pick([new, new, self.app])

    async def add(self, name: str) -> None:
        """The run finishes, finds conflicts, or is interrupted and perhaps continued."""
        field, unique = self.pick([("mail", True), ("mail", False), ("tags", False)])
        new = self.app._replace(indexes=(*self.complete, (name, field, unique)), release="")
        writers = [] if unique else [new]  # A unique index is deployed after its run.
        await self.traffic(self.app, *writers)
        if len(self.records) > reindexing.PAGE_RECORDS and self.pick([False, True]):
            assert "InterruptedError" in await self.call(new, "reindex", True)
            await self.traffic(*writers, self.app._replace(release=""))
            if self.pick([False, True]):
                await self.repair(self.app)
                return
        repeated = len(self.records) - len({one["mail"] for one in self.records.values()})
        assert await self.call(new, "reindex") == unique * repeated
        if not (unique and repeated):
            self.complete = new.indexes
            await self.traffic(self.app, new)
            self.app = self.variant(new)

    async def drop(self, _: str) -> None:
        if len(self.complete) > 2:
            assert await self.call(self.app, "drop_index", self.complete[-1][0]) is None
            self.complete = self.complete[:-1]
            old, self.app = self.app, self.app._replace(indexes=self.complete)
            is_unique = old.indexes[-1][2]  # Its workers must have ended.
            await self.traffic(*[old] * (not is_unique), self.app)

    async def change(self, name: str) -> None:
        """Rename the index of `v`. If both models can read all records, change the type too."""
        old = self.app._replace(container="pydantic", release="")
        await self.repair(old)
        kinds = {"integer": ["text", "decimal"], "text": ["integer", "decimal"]}
        kind, (before, _, unique) = self.pick(kinds.get(old.kind, [old.kind])), self.complete[0]
        both = old._replace(kind=kind, indexes=((name, "v", unique), *self.complete))
        await self.traffic(*[both] * (not unique), old, imports=False)
        await self.repair(both)
        self.complete = both.indexes
        await self.traffic(both, imports=False)
        assert await self.call(both, "drop_index", before) is None
        self.complete = tuple(one for one in both.indexes if one[0] != before)
        self.app = both._replace(indexes=self.complete)
        for key, record in self.records.items():  # Writers of dicts need the new JSON.
            await self.put(self.app, key, **record)

    async def fail(self, name: str) -> None:
        """A record does not suit the new release, which is rolled back."""
        new, odd = self.app._replace(release=""), {"v": None, "mail": "z"}
        if all(field != "tags" for _, field, _ in self.complete) and self.pick([False, True]):
            new = new._replace(indexes=(*self.complete, (name, "tags", False)))
            odd["tags"] = [*range(70)]
        else:
            new, odd["code"] = new._replace(checks_code=True), "x"
        await self.put(self.app, "z", **odd)
        is_interrupted = not self.app.release and self.pick([False, True])
        assert isinstance(await self.call(new, "reindex", is_interrupted), str)
        await self.put(self.app, "z", **odd)
        await self.repair(self.app)
        await self.kv.delete(self.key("z"))
        del self.records["z"]

    async def damage(self, _: str) -> None:
        await self.repair(self.app)
        entry = await self.kv.get(self.key(key := self.pick([*self.records])))
        surplus = IndexEntry(self.key("code"), "wrong")
        entries = self.pick([entry.index_entries[1:], [*entry.index_entries, surplus]])
        await self.kv.put(entry.key, entry.value, index_entries=entries)
        assert await self.call(self.app, "verify") == [key]
        await self.repair(self.app)
        assert await self.call(self.app, "verify") == []

    async def stray(self, _: str) -> None:
        """A program that follows no recipe reads the field with another type."""
        kind = self.pick(["decimal", self.app.kind])
        other = self.app._replace(kind=kind, container="pydantic", release="")
        if self.app.kind != "time":
            await self.search(other._replace(indexes=self.complete[:1]), may_fail=True)


@seeds(int(os.environ.get("DEPLOY_SEEDS", "60")) // 20)
@pytest.mark.slow
async def test_deploys(memory: KV, seed: int) -> None:
    for one in range(seed * 20, seed * 20 + 20):  # One store for several seeds saves time.
        await Deploys(memory, one, {}).run()


@asynccontextmanager
async def client_of(version: str, at: Path, target: str) -> AsyncIterator[Any]:
    with worker(version, at, target) as old:

        async def call(*arguments: Any) -> Any:
            return ast.literal_eval(await old.run_async(f"await workers(*{arguments})"))

        await old.run_async(f"exec(open({programs.__file__!r}).read())")
        await old.run_async("workers = Workers(await kvorum.open(target, timeout=60))")
        yield call


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_deploys_beside_the_previous_release(tmp_path: Path) -> None:
    config = config_at(tmp_path / "n1", *free_ports(1))
    target = f"kvorum://{config.listen}"
    async with (
        serving(config),
        kvorum.open(target, timeout=60) as kv,
        client_of(PREVIOUS, tmp_path, target) as earlier,
    ):
        for seed in range(int(os.environ.get("DEPLOY_SEEDS", "20"))):
            await Deploys(kv, seed, {PREVIOUS: earlier}).run()
