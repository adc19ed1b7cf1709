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
    catalog.py      reads and writes the catalog, and prepares each write
    query.py        searches, also those of `Paginator`
    ordering.py     refuses a search whose numbers would have a wrong order
    records.py      reads records by their keys
    reindexing.py   updates the index entries of all records
    redefinition.py chooses the definitions that `reindex` stores
    samples.py      tells nested fields from flat keys with a dot
    legacy.py       indexes whose stored definition is not enough to compute them

These modules do not use the store:

    indexes.py      `Index`, and the names of keys and entries
    values.py       the types and the encoding of index values
    declarations.py derives a definition from an `Index` and a model
    model_fields.py what a model declares about one field
    overlooked.py   the types and aliases of a model that earlier versions have not declared
    later_classes.py, serializers.py    the types that a new index leaves out for version 0.7.0
    definitions.py, versions.py     the stored form of an index, and of the catalog
    rules.py        computes the entries of a record
    updates.py      changes some fields of a value, and keeps the others
"""

from kvorum.limits import DEFAULT_PAGE_RECORDS
from kvorum.patterns.collection.collection import Bound, Collection
from kvorum.patterns.collection.writer import Catalogs, Demand, IndexedField

__all__ = ["DEFAULT_PAGE_RECORDS", "Bound", "Catalogs", "Collection", "Demand", "IndexedField"]
