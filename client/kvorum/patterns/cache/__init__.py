"""A cache for computed values, which can be invalidated by tags.

cache.py           `Cache`
records.py         the keys in the store, and why no outdated value is stored
function_keys.py   the keys of cached functions
function_types.py  a cached function for type checkers
result_types.py    how the results of cached functions are encoded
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
