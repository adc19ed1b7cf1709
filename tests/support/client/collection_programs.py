"""Programs with a collection, for tests of deploys. Workers of earlier releases run this file.

A test describes a record with plain values. Its field `v` is a number, which each program stores
with its own type.
"""

import sys
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from functools import cache
from types import ModuleType
from typing import Any, NamedTuple

import msgspec
from pydantic import ConfigDict, create_model
from typing_extensions import TypedDict

import kvorum
from kvorum.patterns import Collection, Index, Unique

KINDS = {"text": str, "integer": int, "decimal": Decimal, "float": float, "time": datetime}
TYPED = ("pydantic", "later class", "typed dict", "msgspec")
CONTAINERS = (*TYPED, "dict", "untyped model")


class Program(NamedTuple):
    name: str
    path: str
    """Where records have `v`: "v" or "box.v"."""
    kind: str
    container: str
    indexes: tuple[tuple[str, str, bool], ...]
    """The name, the field, and whether it is unique."""
    checks_code: bool = False
    release: str = ""


def value_of(kind: str, number: int | None) -> Any:
    if number is None or kind != "time":
        return number and KINDS[kind](number)
    time = datetime(2030, 1, 1, tzinfo=UTC) + timedelta(minutes=number)
    return time.astimezone(timezone(timedelta(hours=number % 3)))  # The text has another order.


@cache
def model_of(path: str, kind: str, container: str) -> Any:
    inner = {"v": KINDS[kind] | None}
    others = {"mail": str, "code": int | str, "tags": list[int]}
    if container == "msgspec":
        box = {"box": msgspec.defstruct("Box", inner.items())}
        return msgspec.defstruct("User", (others | (inner if path == "v" else box)).items())
    config = ConfigDict(coerce_numbers_to_str=True)
    if path == "v":
        return create_model("User", __config__=config, **others, **inner)
    if container == "typed dict":
        return create_model("User", __config__=config, **others, box=TypedDict("Box", inner))
    box = create_model("Box", __config__=config, **inner)
    if container != "later class":
        return create_model("User", **others, box=box)
    module = ModuleType(f"later_{id(box)}")  # Each model must find its own class.
    sys.modules[module.__name__] = module
    model = create_model("User", __module__=module.__name__, **others, box="Box")
    module.Box = box
    return model


class Worker:
    """A running program."""

    def __init__(self, kv: kvorum.KV, program: Program) -> None:
        self.program, self.is_typed = program, program.container in TYPED
        # Like a new process, each worker begins with an unresolved class.
        create = model_of.__wrapped__ if program.container == "later class" else model_of
        self.model = create(program.path, program.kind, program.container)
        indexes = {name: self.index(field, unique) for name, field, unique in program.indexes}
        model = self.model if self.is_typed else None
        self.users = Collection(kv, program.name, indexes=indexes, type=model)

    def index(self, field: str, unique: bool) -> Index:
        program, options = self.program, {}
        if field == "v" and not self.is_typed and program.kind not in ("text", "integer"):
            options = {"type": KINDS[program.kind]}
        elif field == "code" and program.checks_code:
            options = {"type": int}
        return (Unique if unique else Index)(program.path if field == "v" else field, **options)

    async def put(self, key: str, record: dict[str, Any]) -> None:
        value = document(self.program, record)
        if self.program.container == "msgspec":
            value = msgspec.convert(value, self.model)
        elif self.program.container != "dict":
            value = self.model(**value)
        await self.users.put(key, value)

    async def update(self, key: str, field: str, value: Any) -> None:
        if field == "v":
            field, value = self.program.path, value_of(self.program.kind, value)
        await self.users.update(
            key, {field: value if self.is_typed else msgspec.to_builtins(value)}
        )

    async def find(self, index: str, field: str, bounds: dict[str, Any]) -> list[str]:
        if field == "v":
            bounds = {side: value_of(self.program.kind, one) for side, one in bounds.items()}
        return [entry.key for entry in await self.users.find(index, **bounds)]

    async def reindex(self, is_interrupted: bool = False) -> int:
        async def progress(_: object) -> None:
            if is_interrupted:
                raise InterruptedError

        return len((await self.users.reindex(progress=progress)).conflicts)

    async def drop_index(self, index: str) -> None:
        await self.users.drop_index(index)

    async def verify(self) -> list[str]:
        return [one.id async for one in self.users.verify()]


def document(program: Program, record: dict[str, Any]) -> dict[str, Any]:
    rest = dict(record)
    inner = {"v": msgspec.to_builtins(value_of(program.kind, rest.pop("v")))}
    return rest | (inner if program.path == "v" else {"box": inner})


class Workers:
    """Keeps each program running, with the catalog that it has read last."""

    def __init__(self, kv: kvorum.KV) -> None:
        self.worker = cache(lambda program: Worker(kv, Program(*program)))

    async def __call__(self, program: tuple[Any, ...], method: str, *arguments: Any) -> Any:
        """Return the result, or the error as text."""
        try:
            return await getattr(self.worker(program), method)(*arguments)
        except (kvorum.KvorumError, InterruptedError) as error:
            return f"{type(error).__name__}: {error}"
