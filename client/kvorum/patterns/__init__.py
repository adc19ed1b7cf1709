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
    chunked          data above the size limit of a value          chunked.py

shared/ has the code that several patterns use. sync/ has the same names for threads, and is
generated from these modules (`make sync`). indexes.py is the documented path of `Index`.
permissions.py has the prefixes that a role needs for each pattern.

Rules of this package:

- A pattern uses only the public API: the store, `kvorum.keys`, `kvorum.codecs`, `kvorum.durations`
  and `kvorum.toolkit`. Neither the store nor `KV` depends on a pattern.
- `kvorum.toolkit` is frozen. A new helper from the inner packages belongs to `kvorum._toolkit`,
  which is private. Reads and writes still use the public calls of the store.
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

from kvorum.patterns import chunked as chunked
from kvorum.patterns.batch import BatchEntries as BatchEntries
from kvorum.patterns.batch import BatchProgress as BatchProgress
from kvorum.patterns.batch import BatchResult as BatchResult
from kvorum.patterns.batch import ItemResult as ItemResult
from kvorum.patterns.batch import Put as Put
from kvorum.patterns.batch import batch_delete as batch_delete
from kvorum.patterns.batch import batch_get as batch_get
from kvorum.patterns.batch import batch_put as batch_put
from kvorum.patterns.cache import Cache as Cache
from kvorum.patterns.cache import CacheStatistics as CacheStatistics
from kvorum.patterns.collection import Collection as Collection
from kvorum.patterns.collection.indexes import Index as Index
from kvorum.patterns.collection.indexes import Unique as Unique
from kvorum.patterns.collection.reindexing import Difference as Difference
from kvorum.patterns.collection.reindexing import Reindexed as Reindexed
from kvorum.patterns.collection.reindexing import UniqueConflict as UniqueConflict
from kvorum.patterns.counter import Count as Count
from kvorum.patterns.counter import Counter as Counter
from kvorum.patterns.counter import ShardedCounter as ShardedCounter
from kvorum.patterns.election import Election as Election
from kvorum.patterns.election import Term as Term
from kvorum.patterns.expiring import Expiring as Expiring
from kvorum.patterns.flags import Explanation as Explanation
from kvorum.patterns.flags import FeatureFlags as FeatureFlags
from kvorum.patterns.flags.rules import Context as Context
from kvorum.patterns.flags.rules import Flag as Flag
from kvorum.patterns.flags.rules import Reason as Reason
from kvorum.patterns.lines import LinePage as LinePage
from kvorum.patterns.lines import list_lines as list_lines
from kvorum.patterns.lines import read_line as read_line
from kvorum.patterns.lock import Caller as Caller
from kvorum.patterns.lock import Held as Held
from kvorum.patterns.lock import Line as Line
from kvorum.patterns.lock import LineKind as LineKind
from kvorum.patterns.lock import Lock as Lock
from kvorum.patterns.lock import NamedLine as NamedLine
from kvorum.patterns.lock import Semaphore as Semaphore
from kvorum.patterns.near_cache import NearCache as NearCache
from kvorum.patterns.near_cache import NearCacheOptions as NearCacheOptions
from kvorum.patterns.near_cache import NearCacheStatistics as NearCacheStatistics
from kvorum.patterns.pagination import Paginator as Paginator
from kvorum.patterns.queue import BlockingJob as BlockingJob
from kvorum.patterns.queue import DeadJob as DeadJob
from kvorum.patterns.queue import FinalError as FinalError
from kvorum.patterns.queue import Job as Job
from kvorum.patterns.queue import JobInfo as JobInfo
from kvorum.patterns.queue import JobPage as JobPage
from kvorum.patterns.queue import JobState as JobState
from kvorum.patterns.queue import Outcome as Outcome
from kvorum.patterns.queue import Postpone as Postpone
from kvorum.patterns.queue import Queue as Queue
from kvorum.patterns.queue import QueueStatistics as QueueStatistics
from kvorum.patterns.queue import RetriedJobs as RetriedJobs
from kvorum.patterns.queue import RetryLater as RetryLater
from kvorum.patterns.queue import queue_names as queue_names
from kvorum.patterns.rate_limiter import RateDecision as RateDecision
from kvorum.patterns.rate_limiter import RateDecisions as RateDecisions
from kvorum.patterns.rate_limiter import RateLimiter as RateLimiter
from kvorum.patterns.rate_limiter import RateStanding as RateStanding
from kvorum.patterns.sessions import Session as Session
from kvorum.patterns.sessions import SessionPage as SessionPage
from kvorum.patterns.sessions import SessionStore as SessionStore

__all__ = [
    "BatchEntries",
    "BatchProgress",
    "BatchResult",
    "BlockingJob",
    "Cache",
    "CacheStatistics",
    "Caller",
    "Collection",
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
    "Held",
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
]
