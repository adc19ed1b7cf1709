"""Solutions for common tasks that stay correct under concurrency and failures.

Each pattern works with every kind of store:

    Collection       records with secondary indexes                collection/
    Counter          exact counters                                counter.py
    Expiring         values with a TTL                             expiring.py
    Paginator        pages of a list, with tokens for web clients  pagination.py
    RateLimiter      rate limits that the store decides            rate_limiter.py
    Cache            computed values, invalidated by tags          cache/
    NearCache        copies of hot keys in the process             near_cache/
    batch_get, ...   many keys in one call                         batch.py
    SessionStore     login sessions                                sessions/
    FeatureFlags     feature flags, evaluated locally              flags/
    Lock, Semaphore  one holder at a time, or a few                lock.py
    Election         one leader among several processes            election.py
    list_lines       the callers of all locks and elections        lines.py
    Queue            jobs that are processed once                  queue/
    Stream           entries in order, for live readers           stream/
    chunked          data above the size limit of a value          chunked.py

shared/ has the code that several patterns use. sync/ has the same names for threads, and is
generated from these modules (`make generate`). indexes.py is the documented path of `Index`.
permissions.py has the prefixes that a role needs for each pattern.

Rules of this package:

- A pattern uses only the public API: the store, `kvorum.keys`, `kvorum.codecs`, `kvorum.durations`
  and `kvorum.toolkit`. Neither the store nor `KV` depends on a pattern.
- A new helper that needs the inner packages belongs to a private module of `kvorum.toolkit`. Reads
  and writes still use the public calls of the store.
- For a blocking caller, a coroutine begins in the calling thread. Many threads can therefore run
  the methods of one object at once. A coroutine awaits `toolkit.enter_event_loop` before it uses
  asyncio, a watch, or an object that belongs to the event loop.
- The docstring of a module lists the keys that it writes.
- Names that the program chooses are checked (`keys.check_name`). Text from outside is escaped
  (`keys.escape`).
- The clock of the store decides when a record expires and whether a rate limit has room. Local
  clocks end waits, order the jobs of a queue, and measure the age of feature flags and of copies.
- The holder of a lock, a term or a job gives it up by its own clock, shortly before its record
  expires (shared/leases.py). A write that is guarded by `check` does not depend on this clock.
"""

from typing import TYPE_CHECKING

from kvorum._base.lazy_names import lazy_names

if TYPE_CHECKING:
    from kvorum.patterns import chunked
    from kvorum.patterns.batch import (
        BatchEntries,
        BatchProgress,
        BatchResult,
        ItemResult,
        Put,
        batch_delete,
        batch_get,
        batch_put,
    )
    from kvorum.patterns.cache import Cache, CacheStatistics
    from kvorum.patterns.collection import Collection
    from kvorum.patterns.collection.indexes import Index, Unique
    from kvorum.patterns.collection.reindexing import Difference, Reindexed, UniqueConflict
    from kvorum.patterns.counter import Count, Counter, ShardedCounter
    from kvorum.patterns.election import Election, Term
    from kvorum.patterns.expiring import Expiring
    from kvorum.patterns.flags import Explanation, FeatureFlags
    from kvorum.patterns.flags.rules import Context, Flag, Reason
    from kvorum.patterns.lines import LinePage, list_lines, read_line
    from kvorum.patterns.lock import Caller, Held, Line, LineKind, Lock, NamedLine, Semaphore
    from kvorum.patterns.near_cache import NearCache, NearCacheOptions, NearCacheStatistics
    from kvorum.patterns.pagination import Paginator
    from kvorum.patterns.queue import (
        BlockingJob,
        Consumer,
        DeadJob,
        FinalError,
        GroupStatistics,
        HeldJob,
        Job,
        JobInfo,
        JobPage,
        JobState,
        Outcome,
        Postpone,
        Queue,
        QueueStatistics,
        RetriedJobs,
        RetryLater,
        queue_names,
    )
    from kvorum.patterns.rate_limiter import RateDecision, RateDecisions, RateLimiter, RateStanding
    from kvorum.patterns.sessions import Session, SessionPage, SessionStore
    from kvorum.patterns.stream import (
        Stream,
        StreamEntry,
        StreamInfo,
        StreamReader,
        StreamWriter,
        stream_names,
    )

_LAZY_NAMES = {
    ".chunked": (),
    ".batch": (
        *("BatchEntries", "BatchProgress", "BatchResult", "ItemResult", "Put", "batch_delete"),
        *("batch_get", "batch_put"),
    ),
    ".cache": ("Cache", "CacheStatistics"),
    ".collection": ("Collection",),
    ".collection.indexes": ("Index", "Unique"),
    ".collection.reindexing": ("Difference", "Reindexed", "UniqueConflict"),
    ".counter": ("Count", "Counter", "ShardedCounter"),
    ".election": ("Election", "Term"),
    ".expiring": ("Expiring",),
    ".flags": ("Explanation", "FeatureFlags"),
    ".flags.rules": ("Context", "Flag", "Reason"),
    ".lines": ("LinePage", "list_lines", "read_line"),
    ".lock": ("Caller", "Held", "Line", "LineKind", "Lock", "NamedLine", "Semaphore"),
    ".near_cache": ("NearCache", "NearCacheOptions", "NearCacheStatistics"),
    ".pagination": ("Paginator",),
    ".queue": (
        *("BlockingJob", "DeadJob", "FinalError", "GroupStatistics", "Job", "JobInfo", "JobPage"),
        *("JobState", "Outcome", "Postpone", "Queue", "QueueStatistics", "RetriedJobs"),
        *("Consumer", "HeldJob", "RetryLater", "queue_names"),
    ),
    ".rate_limiter": ("RateDecision", "RateDecisions", "RateLimiter", "RateStanding"),
    ".sessions": ("Session", "SessionPage", "SessionStore"),
    ".stream": (
        "Stream",
        "StreamEntry",
        "StreamInfo",
        "StreamReader",
        "StreamWriter",
        "stream_names",
    ),
}

__all__ = [
    "BatchEntries",
    "BatchProgress",
    "BatchResult",
    "BlockingJob",
    "Cache",
    "CacheStatistics",
    "Caller",
    "Collection",
    "Consumer",
    "Context",
    "Count",
    "Counter",
    "DeadJob",
    "Difference",
    "Election",
    "Expiring",
    "Explanation",
    "FeatureFlags",
    "FinalError",
    "Flag",
    "GroupStatistics",
    "Held",
    "HeldJob",
    "Index",
    "ItemResult",
    "Job",
    "JobInfo",
    "JobPage",
    "JobState",
    "Line",
    "LineKind",
    "LinePage",
    "Lock",
    "NamedLine",
    "NearCache",
    "NearCacheOptions",
    "NearCacheStatistics",
    "Outcome",
    "Paginator",
    "Postpone",
    "Put",
    "Queue",
    "QueueStatistics",
    "RateDecision",
    "RateDecisions",
    "RateLimiter",
    "RateStanding",
    "Reason",
    "Reindexed",
    "RetriedJobs",
    "RetryLater",
    "Semaphore",
    "Session",
    "SessionPage",
    "SessionStore",
    "ShardedCounter",
    "Stream",
    "StreamEntry",
    "StreamInfo",
    "StreamReader",
    "StreamWriter",
    "Term",
    "Unique",
    "UniqueConflict",
    "batch_delete",
    "batch_get",
    "batch_put",
    "chunked",
    "list_lines",
    "queue_names",
    "read_line",
    "stream_names",
]

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_names(__name__, _LAZY_NAMES)
