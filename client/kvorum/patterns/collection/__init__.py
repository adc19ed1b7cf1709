"""Records with secondary indexes.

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
    listing.py      reads the catalogs of all collections
    records.py      reads records by their keys
    bulk.py         writes and deletes many records
    reindexing.py   updates the index entries of all records
    redefinition.py chooses the definitions that `reindex` stores
    amendments.py   the changes of a definition that need no `reindex`
    coverage.py     refuses a search that an index of an older form could answer wrongly
    samples.py      compares definitions with the entries of some records

These modules do not use the store:

    indexes.py      `Index`, and the names of keys and entries
    names.py        the names that other patterns have as their key prefixes
    values.py       the types and the encoding of index values
    stored_index.py `StoredIndex`, for programs that search and show these values
    declarations.py derives a definition from an `Index` and a model
    model_fields.py what a model declares about one field
    definitions.py, versions.py     the stored form of an index, and of the catalog
    rules.py        computes the entries of a record
    updates.py      changes some fields of a value, and keeps the others
    factories.py    the generated defaults that `reindex` has to store
    bounds.py       converts a search to the types of its index, or tells why it does not fit
"""

from kvorum.limits import DEFAULT_PAGE_RECORDS
from kvorum.patterns.collection.collection import Bound, Collection
from kvorum.patterns.collection.stored_index import StoredIndex
from kvorum.patterns.collection.writer import Catalogs, Demand, IndexedField

__all__ = [
    "DEFAULT_PAGE_RECORDS",
    "Bound",
    "Catalogs",
    "Collection",
    "Demand",
    "IndexedField",
    "StoredIndex",
]
