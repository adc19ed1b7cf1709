"""A cache for computed values, which can be invalidated by tags.

cache.py           `Cache`
computations.py    who computes a missing or stale value, and who gets the result
records.py         the keys in the store, and why no outdated value is stored
reader.py          reads entries, and decides whether they are valid
writer.py          writes entries, leases and invalidations
groups.py          the transactions of a call for many entries
functions.py       the calls of a cached function, and the decorations that are refused
function_keys.py   what tells the arguments of two calls apart
definitions.py     what tells two functions apart
function_types.py  a cached function for type checkers
result_types.py    how the results of cached functions are encoded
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
