"""The cases of SQLite, with records as JSON, and with indexes on expressions."""

import json
import shutil
import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from typing import Any

from tools.bench.features import common
from tools.bench.features.cases import FEW, PAGE, Calls, Work, city, email


class _Table:
    def __init__(self, db: sqlite3.Connection, name: str, *, indexed: bool = False) -> None:
        self._db, self._name = db, name.replace("-", "_")
        db.execute(f"create table {self._name} (key primary key, value) without rowid")
        if indexed:
            self.add_index("by_email", "email", "unique")
            self.add_index("by_city", "city")

    def add_index(self, name: str, field: str, kind: str = "") -> None:
        table = self._name
        self._db.execute(f"create {kind} index {table}_{name} on {table} (value ->> '{field}')")

    def put(self, items: Mapping[Any, Any]) -> None:
        rows = ((key, json.dumps(value)) for key, value in items.items())
        with self._db:
            self._db.executemany(f"replace into {self._name} values (?, ?)", rows)

    def select(self, columns: str, rest: str = "", values: Sequence[object] = ()) -> list[Any]:
        return self._db.execute(f"select {columns} from {self._name} {rest}", values).fetchall()

    def read(self, rest: str = "", *values: object) -> list[Any]:
        return [json.loads(value) for _, value in self.select("key, value", rest, values)]


def _opened(work: Work) -> sqlite3.Connection:
    db = work.stack.enter_context(closing(sqlite3.connect(work.target)))
    db.executescript("pragma journal_mode = wal; pragma synchronous = full")
    return db


def collection(work: Work) -> Calls:
    db, size, in_city = _opened(work), work.records, "where value ->> 'city' = ?"

    def records(numbers: Iterable[int]) -> dict[int, Any]:
        return {number: work.record(number) for number in numbers}

    def fill(name: str) -> _Table:
        table = _Table(db, name, indexed=True)
        table.put(records(range(size)))
        return table

    def get(number: int) -> Any:
        return users.read("where key = ?", number % size)[0]

    users, others = fill(work.name), _Table(db, f"{work.name}-new", indexed=True)
    return {
        "get": get,
        "get_by": lambda n: users.read("where value ->> 'email' = ?", email(n % size))[0],
        "find of 100": lambda n: users.read(in_city, city(n * PAGE % size)),
        "scan": lambda _: users.read(),
        "scan by index": lambda _: users.read("order by value ->> 'email'"),
        "count of 100": lambda n: users.select("count(*)", in_city, [city(n * PAGE % size)]),
        "count": lambda _: users.select("count(*)"),
        "update": lambda n: users.put({n % size: get(n) | {"age": n}}),
        "put": lambda n: others.put(records([n * FEW])),
        "put_many of 10": lambda n: others.put(records(range(n * FEW, n * FEW + FEW))),
        "put_many": lambda n: fill(f"{work.name}-{n}"),
        "reindex": lambda n: users.add_index(f"by_age{n}", "age"),
    }


def range_(work: Work) -> Calls:
    table = _Table(_opened(work), work.name)
    within = f"where key between '{work.name}:' and '{work.name};'"

    def get(keys: Sequence[str]) -> list[Any]:
        return table.read(f"where key in ({', '.join('?' * len(keys))})", *keys)

    return {
        **common.batches(work, table.put, get),
        "scan": lambda _: table.read(within),
        "scan of keys": lambda _: table.select("key", within),
    }


def paginator(work: Work) -> Calls:
    table = _Table(_opened(work), work.name)
    table.put(work.items(work.records + PAGE))

    def page(size: int) -> list[Any]:
        return table.read("where key > ? order by key limit ?", work.key(0), size)

    return {
        "page of 10": lambda _: page(FEW),
        "page of 100": lambda _: page(PAGE),
        "page with count": lambda _: (page(FEW), table.select("count(*)")),
    }


def transfer(work: Work) -> Calls:
    if not shutil.which("sqlite3"):
        return {}
    source, columns = common.table_file(work), ", ".join(work.record(0))

    def load(table: str) -> None:
        create = f"create table {table} (id text primary key, {columns})"
        common.run("sqlite3", work.target, create, f".import --csv --skip 1 {source} {table}")

    load("users")
    return {
        "import": lambda number: load(f"users{number}"),
        "export": lambda _: common.run("sqlite3", "-json", work.target, "select * from users"),
    }
