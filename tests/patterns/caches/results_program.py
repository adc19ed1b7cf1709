"""Calls cached functions with generated results and with those of libraries, in any version.

Workers of test_cache_old_version.py import it, and report what happened to each result.
"""

import logging
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from typing import Any
from uuid import UUID

import django
import numpy as np
import sqlalchemy
from asyncpg.pgproto import pgproto
from django.conf import settings
from django.db import connection, models
from django.utils.html import format_html
from markupsafe import Markup
from pydantic import BaseModel
from rest_framework import serializers
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from typing_extensions import TypedDict

import kvorum
from kvorum.patterns.sync import Cache
from tests.support.client.annotated_values import (
    EQUAL,
    PROTECTED,
    TEA,
    Case,
    Listing,
    Product,
    containers,
    returning,
)

ID = "a10ff360-3b1e-4984-a26f-d3ab460bdb51"


class Title(BaseModel, from_attributes=True):
    id: UUID
    name: str
    price: Decimal | None = None
    rest: dict[str, Any] = {}


@dataclass
class Score:
    id: UUID
    mean: float


class Row(TypedDict):
    name: str
    state: str


def of_sqlalchemy() -> Iterator[Case]:
    class DriverId(sqlalchemy.TypeDecorator[UUID]):
        """Reads a UUID as asyncpg does."""

        impl, cache_ok = sqlalchemy.String, True

        def process_result_value(self, value: Any, dialect: Any) -> Any:
            return pgproto.UUID(value)

    class Base(DeclarativeBase):
        pass

    class Stored(Base):
        __tablename__ = "titles"
        id: Mapped[UUID] = mapped_column(DriverId, primary_key=True)
        name: Mapped[str]

    Base.metadata.create_all(engine := sqlalchemy.create_engine("sqlite://"))
    with Session(engine) as session:
        session.execute(sqlalchemy.insert(Stored), [{"id": ID, "name": "Emma"}])
        titles = [Title.model_validate(one) for one in session.scalars(sqlalchemy.select(Stored))]
        yield Case(list[Title], titles)
        yield Case(Listing[Title], Listing(items=titles))
        yield Case(list[UUID], session.scalars(sqlalchemy.select(Stored.id)).all())
        rows = session.execute(sqlalchemy.select(Stored.name)).mappings()
        yield Case(list[dict[str, Any]], list(map(dict, rows)))  # Its keys are `quoted_name`.


def of_django() -> Iterator[Case]:
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(DATABASES={"default": database})
    django.setup()
    states = models.TextChoices("States", "NEW SOLD")
    novel: Any = type(
        "Novel",
        (models.Model,),
        {
            "__module__": __name__,
            "Meta": type("Meta", (), {"app_label": "shop"}),
            "name": models.TextField(),
            "state": models.TextField(choices=states.choices, default=states.NEW),
        },
    )
    with connection.schema_editor() as editor:
        editor.create_model(novel)
    created = novel.objects.create(name="Emma")
    meta = type("Meta", (), {"model": novel, "fields": ["id", "name"]})
    serializer = type("Serializer", (serializers.ModelSerializer,), {"Meta": meta})
    yield Case(Row, {"name": created.name, "state": created.state})
    yield Case(list[dict[str, Any]], list(novel.objects.values()))
    yield Case(list[tuple[int, str]], list(novel.objects.values_list("id", "name", named=True)))
    yield Case(dict[str, Any], serializer(created).data)
    yield Case(list[dict[str, Any]], serializer(novel.objects.all(), many=True).data)
    yield Case(list, serializer(novel.objects.all(), many=True).data)


def of_others() -> Iterator[Case]:
    mean = np.mean([1.0, 2.0])
    yield Case(float, mean)
    yield Case(dict[str, float], {"mean": mean})
    yield Case(list[str], list(np.array(["a", "b"])))
    yield Case(Score, Score(pgproto.UUID(ID), mean))
    yield Case(Listing[Product] | None, Listing(items=[TEA]))
    yield Case(Listing[int], Listing(items=[1]))
    yield Case(Decimal, sum([]))


def generated(leaves: list[Case]) -> Iterator[Case]:
    chance = random.Random(1)
    for case in leaves:
        for _ in range(2):
            for _ in range(chance.randint(1, 2)):
                case = chance.choice(containers(case, Case(int, 1)))  # noqa: PLW2901 - it grows
            yield case


def outcome(cache: Cache[Any], key: str, case: Case) -> str:
    """The outcome of one call."""
    hits = cache.statistics.hits
    try:
        result = cache.cached(key=lambda: key)(returning(case))()
    except kvorum.InvalidArgument:
        return "refused"
    if cache.statistics.hits == hits:
        return "miss"
    return "hit" if result == case.value else "other value"


def outcomes_in(kv: kvorum.SyncKV) -> Callable[[str], dict[str, str]]:
    """Return a function that calls each case with the cache of a name."""
    logging.disable()
    usual = [*(case for case, _ in EQUAL), *of_sqlalchemy(), *of_django(), *of_others()]
    protected = [*PROTECTED, Case(str, format_html("<b>{}", 1)), Case(str, Markup("<b>"))]
    groups = {"usual": usual, "nested": list(generated(usual)), "protected": protected}
    cases = {
        f"{group} {number} {case.annotation}": case
        for group, members in groups.items()
        for number, case in enumerate(members)
    }

    def outcomes(name: str) -> dict[str, str]:
        cache = Cache(kv, name, ttl=600)
        return {key: outcome(cache, key, case) for key, case in cases.items()}

    return outcomes
