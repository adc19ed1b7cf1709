"""Copies of hot keys in the memory of the process. This pattern writes no keys of its own.

near_cache.py  `NearCache` and its options
copies.py      the copies, and the rules that decide whether a copy may be returned
updater.py     the reads, the watch and the confirmations
"""

from kvorum.patterns.near_cache.near_cache import (
    DEFAULT_MAX_BYTES,
    NearCache,
    NearCacheOptions,
    NearCacheStatistics,
    near_cache_options,
)

__all__ = [
    "DEFAULT_MAX_BYTES",
    "NearCache",
    "NearCacheOptions",
    "NearCacheStatistics",
    "near_cache_options",
]
