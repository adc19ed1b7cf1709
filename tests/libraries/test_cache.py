"""The ordinary results of libraries are computed once, and a miss looks like a hit."""

import pytest

from tests.support import cached_results
from tests.support.library_programs import Runner

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(900)]

PACKAGES = "express@5.3.0 bson@8.0.0 dayjs@1.12.1"

PYTHON = {
    "Django and its REST framework": (
        """
        import django
        from django.conf import settings
        from django.db import connection, models
        from django.template import Context, Engine

        sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
        settings.configure(DATABASES={"default": sqlite})
        django.setup()
        from rest_framework import serializers

        class Order(models.Model):
            class Status(models.TextChoices):
                PAID = "paid"

            status = models.TextField(choices=Status, default=Status.PAID)
            total = models.DecimalField(max_digits=5, decimal_places=2)

            class Meta:
                app_label = "shop"

        class OrderSerializer(serializers.ModelSerializer):
            class Meta:
                model, fields = Order, "__all__"

        with connection.schema_editor() as editor:
            editor.create_model(Order)
        order = Order.objects.create(total=9)

        @cache.cached()
        def summary() -> dict:
            return {"status": order.status, **Order.objects.aggregate(models.Count("id"))}

        @cache.cached()
        def teaser() -> str:
            return Engine().from_string("<b>{{ title }}</b>").render(Context({"title": "<"}))

        show(lambda: OrderSerializer(order).data)
        show(lambda: OrderSerializer(Order.objects.all(), many=True).data)
        show(lambda: list(Order.objects.values_list("id", "total")))
        show(summary)
        show(teaser)
        print(Engine().from_string("{{ teaser }}").render(Context({"teaser": teaser()})))
        """,
        [
            "1 {'id': 1, 'status': 'paid', 'total': '9.00'}",
            "1 [{'id': 1, 'status': 'paid', 'total': '9.00'}]",
            "1 [(1, Decimal('9.00'))]",
            "1 {'status': 'paid', 'id__count': 1}",
            "1 '<b>&lt;</b>'",
            "<b>&lt;</b>",
        ],
    ),
    "SQLAlchemy Core": (
        """
        from collections import defaultdict

        import sqlalchemy as sa
        from sqlalchemy.ext.mutable import MutableDict

        columns = sa.Column("shelf", sa.Text), sa.Column("title", sa.Text)
        books = sa.Table("books", sa.MetaData(), *columns)
        connection = sa.create_engine("sqlite://").connect()
        books.create(connection)
        connection.execute(books.insert(), {"shelf": "a", "title": "Emma"})

        def by_shelf():
            shelves = defaultdict(list)
            for shelf, title in connection.execute(sa.select(books)):
                shelves[shelf].append(title)
            return shelves

        show(lambda: [row._asdict() for row in connection.execute(sa.select(books))])
        show(lambda: [dict(row) for row in connection.execute(sa.select(books)).mappings()])
        show(lambda: {"settings": MutableDict(theme="dark")})
        show(by_shelf)
        """,
        [
            "1 [{'shelf': 'a', 'title': 'Emma'}]",
            "1 [{'shelf': 'a', 'title': 'Emma'}]",
            "1 {'settings': {'theme': 'dark'}}",
            "1 defaultdict(<class 'list'>, {'a': ['Emma']})",
        ],
    ),
    "pydantic, asyncpg and NumPy": (
        """
        from datetime import datetime
        from enum import Enum

        import numpy as np
        from asyncpg.pgproto.pgproto import UUID  # the class of its columns
        from pydantic import BaseModel

        class Role(str, Enum):
            ADMIN = "admin"

        class User(BaseModel):
            role: Role
            since: datetime

        @cache.cached()
        def user() -> User:
            return User(role="admin", since="2030-01-01T00:00:00Z")

        show(user().model_dump)
        print(repr(user().role))
        show(lambda: {"id": UUID("a10ff360-3b1e-4984-a26f-d3ab460bdb51")})
        show(lambda: {"mean": np.mean([1, 2]), "names": list(np.array(["a"]))})
        """,
        [
            (
                "1 {'role': 'admin', "
                "'since': datetime.datetime(2030, 1, 1, 0, 0, tzinfo=datetime.timezone.utc)}"
            ),
            "<Role.ADMIN: 'admin'>",
            "1 {'id': UUID('a10ff360-3b1e-4984-a26f-d3ab460bdb51')}",
            "1 {'mean': 1.5, 'names': ['a']}",
        ],
    ),
    "routes of FastAPI": (
        """
        import asyncio
        from http import HTTPStatus

        from fastapi import FastAPI
        from httpx import ASGITransport, AsyncClient
        from pydantic import BaseModel

        app = FastAPI()

        class Item(BaseModel):
            name: str
            tax: float = 10.5

        @app.get("/items/{name}", response_model_exclude_unset=True)
        @cache.cached()
        def item(name: str) -> Item:
            return Item(name=name)

        @app.get("/health")
        @cache.cached()
        def health():
            return {"status": HTTPStatus.OK}

        async def main():
            async with AsyncClient(transport=ASGITransport(app), base_url="http://shop") as client:
                for path in "/items/tea", "/health":
                    print(*{(await client.get(path)).text for _ in range(2)})

        asyncio.run(main())
        print(cache.statistics.computations)
        """,
        ['{"name":"tea"}', '{"status":200}', "2"],
    ),
}

JAVASCRIPT = {
    "a route of Express for a missing row": (
        """
        import { once } from "node:events";
        import { DatabaseSync } from "node:sqlite";
        import express from "express";

        const database = new DatabaseSync(":memory:");
        database.exec("create table books (id, title); insert into books values ('1', 'Emma')");
        const select = database.prepare("select title from books where id = ?");
        let queries = 0;
        const app = express().get("/books/:id", async ({ params: { id } }, response) => {
          const book = await cache.getOrCompute(id, [], () => (queries++, select.get(id)));
          book ? response.json(book) : response.sendStatus(404);
        });
        const server = app.listen(0, "127.0.0.1");
        await once(server, "listening");
        for (const id of [1, 2, 1, 2]) {
          const response = await fetch(`http://127.0.0.1:${server.address().port}/books/${id}`);
          console.log(`${response.status} ${await response.text()}, ${queries}`);
        }
        server.close();
        """,
        [
            '200 {"title":"Emma"}, 1',
            "404 Not Found, 2",
            '200 {"title":"Emma"}, 2',
            "404 Not Found, 2",
        ],
    ),
    "the IDs of MongoDB, and the times of Day.js": (
        """
        import { ObjectId } from "bson";
        import dayjs from "dayjs";

        await show(() => ({ _id: new ObjectId("65a000000000000000000001"), at: new Date(0) }));
        await show(() => ({ due: dayjs(0) }));
        """,
        [
            "1 { _id: '65a000000000000000000001', at: 1970-01-01T00:00:00.000Z }",
            "1 { due: '1970-01-01T00:00:00.000Z' }",
        ],
    ),
}


@pytest.mark.parametrize(("program", "lines"), PYTHON.values(), ids=PYTHON)
def test_python(python: Runner, program: str, lines: list[str]) -> None:
    assert python(cached_results.PYTHON, program) == lines


@pytest.mark.parametrize(("program", "lines"), JAVASCRIPT.values(), ids=JAVASCRIPT)
def test_javascript(javascript: Runner, program: str, lines: list[str]) -> None:
    assert javascript(cached_results.JAVASCRIPT, program) == lines
