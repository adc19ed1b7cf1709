"""A cache for computed values, which can be invalidated by tags.

cache.py           `Cache`
records.py         the keys in the store, and why no outdated value is stored
groups.py          the transactions of a call for many entries
function_keys.py   the keys of cached functions
function_types.py  a cached function for type checkers
signatures.py      the names and signatures of functions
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
