"""Records with secondary indexes.

    users = Collection(kv, "user", indexes={
        "email": Unique("email"),
        "city": Index("city"),
    })
    await users.create("1", {"name": "Alice", "email": "alice@example.org", "city": "Rome"})
    alice = await users.get_by("email", "alice@example.org")
    page = await users.find("city", "Rome")

Keys:

    user:1             a record; its id is escaped. The store keeps its index entries with it, in
                       the indexes "user:email" and "user:city"
    user:1:profile     not a record: the collection ignores such keys (records.py)
    collection:user    the catalog: the indexes that bind every writer (versions.py)
    collection:user:progress, collection:user:conflict:1      the state of `reindex`

Modules:

    collection.py   `Collection`
    writer.py       `Catalogs`, for programs that write records without a definition
    catalog.py      checks each write and search against the catalog
    versions.py     the stored form of the catalog
    definitions.py  how any program finds the indexed fields in a stored value
    indexes.py      the indexes of a program, and the encoding of their values
    records.py      reads records by their keys
    updates.py      changes some fields of a value, and keeps the others
    reindexing.py   updates the index entries of all records
"""

from typing import TYPE_CHECKING  # noqa: F401 - released versions have this name here

from kvorum.limits import DEFAULT_PAGE_RECORDS
from kvorum.patterns.collection.collection import Bound, Collection, T
from kvorum.patterns.collection.writer import Catalogs, Demand

__all__ = ["DEFAULT_PAGE_RECORDS", "Bound", "Catalogs", "Collection", "Demand", "T"]
