"""The documented import path of the indexes of a collection. The code is in collection/."""

from kvorum.patterns.collection.indexes import Index, IndexedBy, IndexedValue, Unique
from kvorum.patterns.collection.values import IndexValue, encode

Place = IndexedValue
"""The name of the class in pickles of earlier versions."""

__all__ = ["Index", "IndexValue", "IndexedBy", "Place", "Unique", "encode"]
