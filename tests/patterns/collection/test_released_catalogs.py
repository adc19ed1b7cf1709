"""Catalogs that earlier releases have written, and their programs beside new declarations."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from datetime import UTC, datetime
from decimal import Decimal
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from pydantic import create_model

import kvorum
from kvorum import KV, IndexIncomplete, IndexRequired, UniqueViolation
from kvorum.local_cluster.processes import free_ports
from kvorum.patterns import Collection, Unique
from tests.support.node.served import config_at, serving
from tests.support.serialized_models import FORMATS, PLACES, app_with
from tests.support.workers import worker

pytestmark = [pytest.mark.slow, pytest.mark.disk]

PROGRAM = """
import json, kvorum, pydantic
from datetime import UTC, datetime
from kvorum.patterns import Unique

def day(n): return datetime(2030, 1, n, tzinfo=UTC)
class Timed(pydantic.BaseModel):
    v: datetime
class Aliased(pydantic.BaseModel):
    v: int = pydantic.Field(alias="V")
class Text(pydantic.BaseModel):
    v: str
class Computed(pydantic.BaseModel):
    n: int
    v = property(lambda self: self.n)
own = kvorum.Codec("own", lambda value: json.dumps(value).encode(), json.loads)

# The field, the type, the record for a number, and its index value.
FORMS = {
    "dict": ("v", None, lambda n: {"v": n}, int),
    "searched": ("v", None, lambda n: {"v": n}, int),
    "dotted": ("a.b", None, lambda n: {"a.b": n}, int),
    "single": (("v",), None, lambda n: {"v": str(n)}, lambda n: (str(n),)),
    "single-model": (("v",), Text, lambda n: Text(v=str(n)), lambda n: (str(n),)),
    "timed": ("v", Timed, lambda n: Timed(v=day(n)), day),
    "untyped": ("v", None, lambda n: Timed(v=day(n)), day),
    "aliased": ("v", Aliased, lambda n: Aliased(V=n), int),
    "computed": ("v", Computed, lambda n: Computed(n=n), int),
    "msgpack": ("v", "msgpack", lambda n: {"v": day(n)}, day),
    "own": ("v", own, lambda n: {"v": n}, int),
    "function": (lambda one: one["v"], None, lambda n: {"v": n}, int),
}
def app(name, form=None):
    by, type, *_ = FORMS[form or name]
    return Collection(kv, name, indexes={"i": Unique(by)}, type=type)
"""

OVERLOOKED = """
from typing import Annotated
from typing_extensions import TypeAliasType, TypedDict
class Stamped(pydantic.BaseModel):
    v: TypeAliasType("Stamp", Annotated[datetime, pydantic.Field(description="Stamp")])
class Boxed(pydantic.BaseModel, populate_by_name=True):
    a: TypedDict("Box", {"v": Annotated[int, pydantic.Field(alias="V")]})
class Renamed(pydantic.BaseModel):
    v: TypeAliasType("Time", datetime)
class Nested(pydantic.BaseModel):
    a: dict[str, datetime]
class Outer(pydantic.BaseModel):
    a: dict[str, datetime] = pydantic.Field(alias="A")
FORMS["stamped"] = ("v", Stamped, lambda n: Stamped(v=day(n)), day)
FORMS["renamed"] = ("v", Renamed, lambda n: Renamed(v=day(n)), day)
FORMS["boxed"] = ("a.v", Boxed, lambda n: Boxed(a={"V": n}), int)
FORMS["nested"] = ("a.v", Nested, lambda n: Nested(a={"v": day(n)}), day)
FORMS["outer"] = ("a.v", Outer, lambda n: Outer(A={"v": day(n)}), day)
"""

WORKER = """
from kvorum.patterns.collection import reindexing
from kvorum.patterns.sync import Collection
reindexing.PAGE_RECORDS = 1
kv = kvorum.open_sync(target)
"""


@asynccontextmanager
async def beside(version: str, at: Path) -> AsyncIterator[tuple[KV, Callable[..., Awaitable[str]]]]:
    """Yield a store, and a function that runs a line in the release and checks its outcome."""
    async with serving(config := config_at(at / "n1", *free_ports(1))):
        with worker(version, at, target := f"kvorum://{config.listen}") as old:
            await old.run_async(PROGRAM + WORKER)
            async with kvorum.open(target) as kv:
                yield kv, old.run_async


@pytest.mark.parametrize("version", ["0.5.0", "0.6.0"])
async def test_each_released_catalog_works_without_reindex(tmp_path: Path, version: str) -> None:
    async with beside(version, tmp_path) as (kv, old):
        program: dict[str, Any] = {"kv": kv, "Collection": Collection}
        exec(PROGRAM, program)
        await old("app('searched').find('i')")
        for name, (_, codec, record, value) in program["FORMS"].items():
            app, make = program["app"](name), f"FORMS[{name!r}][2]"
            await old(f"app({name!r}).put('1', {make}(1))")
            assert (await app.get_by("i", value(1))).key == "1"
            is_refused = name in ("function", "single", "single-model")
            with pytest.raises(IndexRequired) if is_refused else nullcontext():
                await Collection(kv, name, type=codec).update("1", {})
            await app.update("1", {})
            await app.put("2", record(2))
            with pytest.raises(UniqueViolation):
                await app.put("3", record(1))
            await old(f"app({name!r}).put('3', {make}(2))", "UniqueViolation")
            await old(f"app({name!r}).put('3', {make}(3))")
            assert [entry.key for entry in await app.find("i", start=value(2))] == ["2", "3"]
            assert (await app.reindex()).changed == 0
            await old(f"app({name!r}).put('4', {make}(2))", "UniqueViolation")
            if name != "dotted":  # The release can also use a new catalog.
                await program["app"](f"new-{name}", name).put("1", record(1))
                await old(f"app('new-{name}', {name!r}).put('2', {make}(1))", "UniqueViolation")

        await old("app('nested', 'dotted').put('1', {'a': {'b': 1}})")
        assert (await program["app"]("nested", "dotted").reindex()).changed == 1
        if version == "0.6.0":
            await old("app('nested', 'dotted').put('2', {'a': {'b': 1}})", "IndexRequired")

        await old("for n in range(3): kv.put(f'building:{n}', {'v': n})")
        await old("app('building', 'dict').reindex(progress=lambda _: 1 / 0)", "ZeroDivisionError")
        await Collection(kv, "building").put("0", {"v": 7})
        app = program["app"]("building", "dict")
        with pytest.raises(IndexIncomplete):
            await app.find("i")
        await app.reindex()
        assert [entry.key for entry in await app.find("i")] == ["1", "2", "0"]


async def test_version_060_is_refused_by_new_declarations_and_keeps_them(tmp_path: Path) -> None:
    indexes = {
        "case": Unique("v", ignore_case=True),
        "nested": Unique("a.b"),
        "number": Unique("v", type=Decimal),
        "function": Unique(lambda one: one["v"], ignore_case=True),
    }
    value = {"v": "1E2", "a": {"b": "1E2"}}
    async with beside("0.6.0", tmp_path) as (kv, old):
        for name, index in indexes.items():
            app = Collection[Any](kv, name, indexes={"i": index})
            await app.create("1", value)
            catalog = await kv.get(f"collection:{name}")
            form = {"nested": "dotted", "function": "function"}.get(name, "dict")
            for writer in (f"Collection(kv, {name!r})", f"app({name!r}, {form!r})"):
                await old(f"{writer}.put('2', {value})", "IndexRequired")
            await old(f"app({name!r}, {form!r}).find('i')", "IndexIncomplete")
            await old(f"Collection(kv, {name!r}).reindex()")
            assert (await kv.get(catalog.key)).value == catalog.value
            assert await app.count("i", "1E2") == 1


@pytest.mark.parametrize("version", ["0.6.0", "0.7.0"])
async def test_a_release_reindexes_a_unique_index_that_it_reads_differently(
    tmp_path: Path, version: str
) -> None:
    nested = () if version == "0.6.0" else ("boxed", "nested", "outer")
    async with beside(version, tmp_path) as (kv, old):
        program: dict[str, Any] = {"kv": kv, "Collection": Collection}
        exec(PROGRAM + OVERLOOKED, program)
        await old(f"exec({OVERLOOKED!r})")
        for form, first in product(("stamped", "renamed", *nested), ("old", "new")):
            name, (*_, record, value) = first + form, program["FORMS"][form]
            app, theirs = program["app"](name, form), f"app({name!r}, {form!r})"
            if first == "old":
                await old(f"{theirs}.reindex()")
            await app.reindex()
            await app.put("1", record(1))
            await Collection(kv, name).update("1", {})
            for _ in range(2):
                await old(f"assert {theirs}.reindex().changed == 0")
            await old(f"{theirs}.put('2', FORMS[{form!r}][2](1))", "UniqueViolation")
            with pytest.raises(UniqueViolation):
                await app.put("2", record(1))
            assert (await app.reindex()).changed == 0
            await Collection(kv, name).update("1", {})
            assert (await app.get_by("i", value(1))).key == "1"
            if form == "outer":
                await old(f"Collection(kv, {name!r}).put('3', dict(A=dict()))")
            if form == "boxed":
                await old(f"Collection(kv, {name!r}).put('3', dict(a=dict(v=3)))")
                assert (await app.get_by("i", 3)).key == "3"


async def test_version_070_sees_the_type_of_a_union_after_its_first_time(tmp_path: Path) -> None:
    model, time = create_model("User", v=int | datetime), datetime(2030, 1, 7, tzinfo=UTC)
    async with beside("0.7.0", tmp_path) as (kv, old):
        await (app := Collection(kv, "dict", indexes={"i": Unique("v")})).put("1", model(v=1))
        await old("app('dict').put('2', {'v': 2}); assert app('dict').get_by('i', 1)")
        await app.put("3", model(v=time))
        await old("app('dict').update('3', {'seen': True})")
        assert [(await app.get_by("i", one)).key for one in (2, time)] == ["2", "3"]


async def test_a_script_of_070_writes_the_format_of_a_serializer(tmp_path: Path) -> None:
    async with beside("0.7.0", tmp_path) as (kv, old):
        for place, (annotation, text, _) in product(PLACES, FORMATS):
            app, record = app_with(kv, annotation, place)
            await app.reindex()
            put = "Collection(kv, 'user').put('1', dict(v=dict(x={!r})))"
            await old(put.format(text.format(1)))
            await app.put("2", record(text.format(2)))
            await old(put.format(text.format(2)), "UniqueViolation")
            assert (await app.get_by("i", text.format(1))).key == "1"
            for key in ("user:1", "user:2", "collection:user"):
                await kv.delete(key)
