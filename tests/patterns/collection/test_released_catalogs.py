"""Catalogs that earlier releases have written, and the previous release beside this one."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, model_validator

import kvorum
from kvorum import KV, IndexIncomplete, IndexRequired, UniqueViolation
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.patterns import Collection, Index, Unique
from kvorum.patterns.collection import Catalogs
from tests.support.node.served import config_at, serving
from tests.support.releases import PREVIOUS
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


@pytest.mark.parametrize("version", ["0.5.0", "0.6.0", "0.7.0", "0.13.0"])
async def test_each_released_catalog_works_before_and_after_reindex(
    tmp_path: Path, version: str
) -> None:
    async with beside(version, tmp_path) as (kv, old):
        program: dict[str, Any] = {"kv": kv, "Collection": Collection}
        exec(PROGRAM + OVERLOOKED, program)
        await old(f"exec({OVERLOOKED!r})")
        await old("app('searched').find('i')")
        for name, (by, codec, record, value) in program["FORMS"].items():
            if version in ("0.5.0", "0.6.0") and by == "a.v":
                continue  # The release had no nested fields.
            app, theirs = (
                program["app"](name),
                f"app({name!r}).put('{{}}', FORMS[{name!r}][2]({{}}))",
            )
            await old(theirs.format(1, 1))
            for number in (2, 3):
                assert (await app.get_by("i", value(1))).key == "1", name
                is_refused = name in ("function", "single", "single-model")
                with pytest.raises(IndexRequired) if is_refused else nullcontext():
                    await Collection(kv, name, type=codec).update("1", {})
                await app.update("1", {})
                await app.put(str(number), record(number))
                with pytest.raises(UniqueViolation):
                    await app.put("x", record(1))
                if version == "0.13.0":
                    await old(theirs.format("x", number), "UniqueViolation")
                assert (await app.reindex()).changed == 0, name
            assert [entry.key for entry in await app.find("i", start=value(2))] == ["2", "3"]

        await old("for n in range(3): Collection(kv, 'building').put(str(n), {'v': n})")
        await old("app('building', 'dict').reindex(progress=lambda _: 1 / 0)", "ZeroDivisionError")
        await Collection(kv, "building").put("0", {"v": 7})
        app = program["app"]("building", "dict")
        with pytest.raises(IndexIncomplete):
            await app.find("i")
        await app.reindex()
        assert [entry.key for entry in await app.find("i")] == ["1", "2", "0"]


async def test_the_previous_release_maintains_new_catalogs(tmp_path: Path) -> None:
    async with beside(PREVIOUS, tmp_path) as (kv, old):
        program: dict[str, Any] = {"kv": kv, "Collection": Collection}
        exec(PROGRAM + OVERLOOKED, program)
        await old(f"exec({OVERLOOKED!r})")
        for name, (*_, record, value) in program["FORMS"].items():
            app, make = program["app"](name), f"FORMS[{name!r}][2]"
            await app.put("1", record(1))
            await old(f"app({name!r}).put('2', {make}(1))", "UniqueViolation")
            await old(f"app({name!r}).put('2', {make}(2))")
            await old(f"assert app({name!r}).get_by('i', FORMS[{name!r}][3](1)).key == '1'")
            await old(f"assert app({name!r}).reindex().changed == 0")
            assert (await app.get_by("i", value(2))).key == "2", name


PAIRS = """
from kvorum.patterns import Index
class Chore(pydantic.BaseModel):
    user: int
    due: int
def chores(name, type=None):
    return Collection(kv, name, indexes={"i": Index(("user", "due"), type=(int, int))}, type=type)
"""


@pytest.mark.parametrize("version", ["0.13.0", PREVIOUS])
async def test_a_released_index_of_several_fields_stays_complete(
    tmp_path: Path,
    version: str,
) -> None:
    async with beside(version, tmp_path) as (kv, old):
        program: dict[str, Any] = {"kv": kv, "Collection": Collection}
        exec(PROGRAM + PAIRS, program)
        await old(f"exec({PAIRS!r})")

        # What the release has created needs no step.
        await old("chores('dicts').put_many({1: dict(user=7, due=1), 2: dict(user=7)})")
        await old("chores('models', Chore).put_many({n: Chore(user=7, due=n) for n in (1, 2)})")
        for name in ("dicts", "models"):
            await (app := program["chores"](name)).put(3, {"user": 7})
            assert await app.count("i", prefix=(7,)) == 3
            assert await old(f"chores({name!r}).count('i', prefix=(7,))") == "3"


async def test_records_without_entries_reach_an_owner_of_the_previous_release(
    tmp_path: Path,
) -> None:
    with worker(PREVIOUS, tmp_path, str(tmp_path / "store")) as owner:
        await owner.run_async("import kvorum; (kv := kvorum.open_sync(target)).put('owner', 1)")
        async with kvorum.open(tmp_path / "store") as kv:
            await Collection(kv, "note").put(1, {})
            await Catalogs(kv).put("page:1", b"{}")
            users = Collection(kv, "user", indexes={"email": Unique("email")})
            await users.put_many({1: {}, 2: {"email": "a"}, 3: {"email": "b"}})
            await users.update(2, {"email": None})
            await users.put_to(atomic := kv.atomic(), 4, {})
            await atomic.commit()
            await users.drop_index("email")
            assert (await Collection(kv, "user").reindex()).changed == 1
            assert not await kv.list(index="user:email")


async def test_the_previous_release_cannot_omit_a_required_key(tmp_path: Path) -> None:
    class Token(BaseModel):
        scopes: list[str]

        @model_validator(mode="before")
        @classmethod
        def from_scope(cls, data: Any) -> Any:
            return {"scopes": [data["scope"]]} if "scope" in data else data

    async with beside(PREVIOUS, tmp_path) as (kv, old):
        app = Collection(kv, "token", type=Token, indexes={"i": Index("scopes", type=str)})
        await app.reindex()
        await old("Collection(kv, 'token').put(1, dict(scope='read'))", "IndexRequired")
        await old("Collection(kv, 'token').put(1, dict(scopes=['read']))")
        assert await app.count("i", "read") == 1
