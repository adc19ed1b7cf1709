"""The rows of PostgreSQL and of pandas are computed once, and a miss looks like a hit."""

import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator

import pytest

from kvorum._programs.local_cluster.processes import free_ports
from tests.support import cached_results
from tests.support.library_programs import Runner
from tests.support.polling import wait_for
from tests.support.postgresql import USER, find_postgresql

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(900)]

PACKAGES = (
    "pg@8.23.1 postgres@4.4.0 drizzle-orm@0.45.4 typeorm@1.1.4 sequelize@6.37.8 mongoose@9.15.2"
)

TABLE = """
    create table books (id int primary key, title text, at timestamptz, loan interval);
    insert into books values (1, 'Emma', '1970-01-01 00:00Z', '1 day')
"""
EMMA = "{ id: 1, title: 'Emma', at: 1970-01-01T00:00:00.000Z }"

PYTHON = {
    "pandas": (
        """
        import pandas as pd

        frame = pd.DataFrame({"price": [1.5, 2.5], "shelf": ["a", "a"]})
        show(lambda: {"mean": frame.price.mean(), "count": len(frame)})
        show(lambda: frame.groupby("shelf").price.sum().to_dict())
        show(lambda: frame.head(1).to_dict("records"))
        """,
        ["1 {'mean': 2.0, 'count': 2}", "1 {'a': 4.0}", "1 [{'price': 1.5, 'shelf': 'a'}]"],
    ),
    "asyncpg": (
        """
        import asyncio

        import asyncpg

        async def rows():
            connection = await asyncpg.connect(os.environ["DATABASE_URL"])
            found = await connection.fetch("select md5(title)::uuid as id from books")
            await connection.close()
            return [dict(row) for row in found]

        show(lambda: asyncio.run(rows()))
        """,
        ["1 [{'id': UUID('4535367f-2f39-b5a2-ebae-e0092f184a79')}]"],
    ),
}

JAVASCRIPT = {
    "pg": (
        """
        import pg from "pg";

        const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL });
        await show(async () => (await pool.query("select id, title, at from books")).rows);
        await show(async () => (await pool.query("select loan from books")).rows[0]);
        await show(async () => (await pool.query("select * from books where id = 2")).rows[0]);
        await pool.end();
        """,
        [f"1 [ {EMMA} ]", "1 { loan: { days: 1 } }", "1 undefined"],
    ),
    "postgres.js and Drizzle": (
        """
        import { eq } from "drizzle-orm";
        import { integer, pgTable, text, timestamp } from "drizzle-orm/pg-core";
        import { drizzle } from "drizzle-orm/postgres-js";
        import postgres from "postgres";

        const sql = postgres(process.env.DATABASE_URL);
        await show(() => sql`select id, title, at from books`);

        const at = timestamp({ withTimezone: true });
        const books = pgTable("books", { id: integer(), title: text(), at });
        const database = drizzle(sql, { schema: { books } });
        await show(() => database.select().from(books));
        await show(() => database.query.books.findFirst({ where: eq(books.id, 2) }));
        await sql.end();
        """,
        [f"1 [ {EMMA} ]", f"1 [ {EMMA} ]", "1 undefined"],
    ),
    "TypeORM": (
        """
        import { DataSource, EntitySchema } from "typeorm";

        class Book {}
        const columns = {
          id: { type: "int", primary: true },
          title: { type: "text" },
          at: { type: "timestamptz" },
        };
        const entities = [
          new EntitySchema({ name: "Book", tableName: "books", target: Book, columns }),
        ];
        const url = process.env.DATABASE_URL;
        const source = await new DataSource({ type: "postgres", url, entities }).initialize();
        await show(() => source.getRepository(Book).find());
        await show(() => source.getRepository(Book).findAndCount());
        await source.destroy();
        """,
        [f"1 [ {EMMA} ]", f"1 [ [ {EMMA} ], 1 ]"],
    ),
    "Sequelize": (
        """
        import { DataTypes, Sequelize } from "sequelize";

        const sequelize = new Sequelize(process.env.DATABASE_URL, { logging: false });
        const fields = { title: DataTypes.TEXT, at: DataTypes.DATE };
        const Book = sequelize.define("book", fields, { timestamps: false });
        await show(() => Book.findAll());
        await show(() => Book.findByPk(2));
        await sequelize.close();
        """,
        [f"1 [ {EMMA} ]", "1 null"],
    ),
    "Mongoose": (
        """
        import mongoose from "mongoose";

        const Book = mongoose.model("Book", new mongoose.Schema({ at: Date, tags: [String] }));
        const book = new Book({ _id: "65a000000000000000000001", at: 0, tags: ["a"] });
        await show(() => book);
        await show(() => book.toObject());
        """,
        ["1 { at: 1970-01-01T00:00:00.000Z, tags: [ 'a' ], _id: '65a000000000000000000001' }"] * 2,
    ),
}


@pytest.fixture(scope="module")
def database() -> Iterator[str]:
    """The URL of a PostgreSQL server with `TABLE`. `tmp_path` would be closed to `USER`."""
    programs, [port] = find_postgresql(), free_ports(1)
    url = f"postgresql://postgres@127.0.0.1:{port}/postgres"
    with tempfile.TemporaryDirectory(prefix="kvorum-postgresql-") as folder:
        if USER:
            shutil.chown(folder, USER)
        create = [programs / "initdb", "--no-sync", "--auth=trust", "--username=postgres", "data"]
        subprocess.run(create, user=USER, cwd=folder, check=True)
        serve = [programs / "postgres", "-D", "data", "-h", "127.0.0.1", "-p", str(port), "-k", ""]
        with subprocess.Popen(serve, user=USER, cwd=folder) as server:
            try:
                fill = [programs / "psql", url, "--command", TABLE]
                wait_for(lambda: subprocess.run(fill, check=False).returncode == 0)
                yield url
            finally:
                server.send_signal(signal.SIGINT)


@pytest.mark.parametrize(("program", "lines"), PYTHON.values(), ids=PYTHON)
def test_python(python: Runner, database: str, program: str, lines: list[str]) -> None:
    assert python(cached_results.PYTHON, program, DATABASE_URL=database) == lines


@pytest.mark.parametrize(("program", "lines"), JAVASCRIPT.values(), ids=JAVASCRIPT)
def test_javascript(javascript: Runner, database: str, program: str, lines: list[str]) -> None:
    assert javascript(cached_results.JAVASCRIPT, program, DATABASE_URL=database) == lines
