"""Finds names that occur several times in a file, such as keys or unique values.

A temporary SQLite database has the names, so the memory does not grow with the file.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, NamedTuple

from kvorum.errors import InvalidArgument

if TYPE_CHECKING:
    import sqlite3


class Dispute(NamedTuple):
    """A name with two different claimants."""

    scope: str
    name: bytes
    first: bytes
    second: bytes


class Claims:
    """Who claims which name. A name belongs to a scope, such as a partition or an index."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database

    def dispute(self) -> Dispute | None:
        found = self._database.execute(
            "SELECT scope, name, min(claimant) AS a, max(claimant) AS b FROM claims"
            " GROUP BY scope, name HAVING a != b LIMIT 1"
        ).fetchone()
        return None if found is None else Dispute(*found)

    def count_repetitions(self) -> int:
        """Return how many claims have the name of an earlier one."""
        query = "SELECT total(n - 1) FROM (SELECT count(*) AS n FROM claims GROUP BY scope, name)"
        return int(self._database.execute(query).fetchone()[0])

    def scopes(self) -> Iterator[str]:
        return (scope for (scope,) in self._database.execute("SELECT DISTINCT scope FROM claims"))

    def first_names(self, scope: str, limit: int) -> list[bytes]:
        """Return the lowest names of a scope, in their order."""
        query = "SELECT DISTINCT name FROM claims WHERE scope = ? ORDER BY name LIMIT ?"
        return [name for (name,) in self._database.execute(query, (scope, limit))]

    def claimant(self, scope: str, name: bytes) -> bytes | None:
        query = "SELECT claimant FROM claims WHERE scope = ? AND name = ?"
        found = self._database.execute(query, (scope, name)).fetchone()
        return None if found is None else bytes(found[0])


@contextmanager
def collect(rows: Iterable[tuple[str, bytes, bytes]]) -> Iterator[Claims]:
    """Store claims, each with its scope, its name and its claimant."""
    try:
        import sqlite3  # noqa: PLC0415 - Python can be built without it; other commands must work
    except ImportError as error:
        raise InvalidArgument(
            f"an import needs Python's module sqlite3 ({error}): use a Python that has it"
        ) from None
    try:
        # Without a name, the database gets a private file as soon as it exceeds its cache.
        with closing(sqlite3.connect("")) as database:
            database.execute("CREATE TABLE claims (scope, name, claimant)")
            database.executemany("INSERT INTO claims VALUES (?, ?, ?)", rows)
            database.execute("CREATE INDEX names ON claims (scope, name, claimant)")
            yield Claims(database)
    except sqlite3.OperationalError as error:
        raise InvalidArgument(
            f"the records cannot be compared in a temporary file: {error}. Set TMPDIR to a"
            " directory with enough free space"
        ) from None
