"""A cache for computed values, which can be invalidated by tags.

cache.py           `Cache`
computations.py    who computes a missing or stale value, and who gets the result
records.py         the keys in the store, and why no outdated value is stored
metadata.py        the tags of an entry, and how they are stored
reader.py          reads entries, and decides whether they are valid
writer.py          writes entries, leases and invalidations
groups.py          the transactions of a call for many entries or tags
functions.py       the calls of a cached function, and the decorations that are refused
function_keys.py   what tells the arguments of two calls apart
definitions.py     what tells two functions apart
request_state.py   the global variables of a function that differ between requests
function_types.py  a cached function for type checkers
result_types.py    how the results of cached functions are encoded
value_shapes.py    how a result without a declared type keeps its classes
unset_fields.py    how a hit keeps which fields of its models were set
"""

from kvorum.patterns.cache.cache import (
    DEFAULT_LEASE_SECONDS,
    DEFAULT_MAX_TTL_SECONDS,
    Cache,
    CacheStatistics,
)

__all__ = [
    "DEFAULT_LEASE_SECONDS",
    "DEFAULT_MAX_TTL_SECONDS",
    "Cache",
    "CacheStatistics",
]
