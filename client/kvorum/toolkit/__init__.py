"""What a pattern needs besides the store: checks of arguments, a clock, and ways to serve threads.

    _stores.py        checks the kind of a store; the same store for threads or other processes
    _partitions.py    the partition of a key; refuses partitions for a pattern that needs just one
    _eviction.py      whether the namespace of a store evicts records
    _transactions.py  helps a pattern take part in a transaction
    _guarded_puts.py  keeps the indexes of a record right in a transaction
    _turns.py         lets the callers of a store change a record one after another
    _releases.py      gives a lease back, also after a cancellation and during an outage
    _outage.py        recognizes and reports an outage
    _fallback.py      a store with a circuit breaker, for callers that can do without it
    _local_reads.py   reads that need no event loop
    _rows.py          converts the records of a list directly to the entries of a pattern
    _moved_time.py    follows `kvorum.testing.advance`
    _threads.py       asynchronous iterators for threads; callbacks that run in the calling thread
    _batches.py       passes the items of iterators between threads in batches
    _blocks.py        `with` blocks of threads, which also end if a signal handler raises
    _inner.py         names of the inner packages that programs are not promised

`ExitHook` runs a coroutine when the process ends. `RenewedLease` renews something with a TTL.
`GuardedProcess` runs a program that leaves no processes behind. `Deadline` gives all round trips of
a call one timeout, and pauses after conflicts.

The names in `__all__` are promised to programs, so this list does not grow. kvorum's own patterns
and integrations may also import from the modules. A new helper belongs here if it needs the inner
packages, and to patterns/shared/ if the public API is enough.
"""

from kvorum._base.platform.forks import may_fork_unannounced
from kvorum._base.platform.greenlets import Mutex
from kvorum._base.platform.guarded_process import GuardedProcess
from kvorum._base.platform.os_threads import OSThread
from kvorum._base.platform.primitives import SimpleQueue
from kvorum._base.platform.process_stamp import ProcessStamp
from kvorum._base.platform.signals import set_signal_handler
from kvorum._base.platform.system import steady_ns
from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum._base.protocol.merged_list import NO_REVISION
from kvorum._base.protocol.namespaces import tag_of_partition
from kvorum._base.protocol.partitions import key_of_rate_limit
from kvorum._base.threads.blocks import exit_method
from kvorum._base.threads.caller import current_caller, enter_event_loop
from kvorum._base.threads.exit_hooks import ExitHook
from kvorum._calls.arguments import (
    Consistency,
    GetOptions,
    StrongConsistency,
    check_amount,
    check_count,
    check_limit,
    check_strong_consistency,
    check_timeout,
)
from kvorum._calls.deadline import Deadline
from kvorum._calls.releasing import NO_ANSWER
from kvorum._calls.renewed_lease import RenewedLease
from kvorum.toolkit._blocks import acquire, enter_block, leave_block
from kvorum.toolkit._eviction import evicts, known_evicts, needs_its_keys
from kvorum.toolkit._partitions import (
    check_one_partition,
    check_partition_of_writes,
    has_hash_tag,
    known_partition_count,
    partition_count,
    partition_of,
    require_one_partition,
)
from kvorum.toolkit._releases import clean_up, release_in_background, release_lease
from kvorum.toolkit._stores import (
    StoreOpener,
    async_store,
    check_open,
    check_store,
    check_sync_store,
    connection_of,
    keep_open,
    sleep_while_open,
    start_in_background,
    store_identity,
    sync_store,
    unwrap,
)
from kvorum.toolkit._threads import (
    CallingThread,
    in_calling_thread,
    iterate,
    iterate_ahead,
    prepared,
)
from kvorum.toolkit._turns import take_turn

__all__ = [
    "DECLINED",
    "NO_ANSWER",
    "NO_REVISION",
    "CallingThread",
    "Consistency",
    "Deadline",
    "Declined",
    "ExitHook",
    "GetOptions",
    "GuardedProcess",
    "Mutex",
    "OSThread",
    "ProcessStamp",
    "RenewedLease",
    "SimpleQueue",
    "StoreOpener",
    "StrongConsistency",
    "acquire",
    "async_store",
    "check_amount",
    "check_count",
    "check_limit",
    "check_one_partition",
    "check_open",
    "check_partition_of_writes",
    "check_store",
    "check_strong_consistency",
    "check_sync_store",
    "check_timeout",
    "clean_up",
    "connection_of",
    "current_caller",
    "enter_block",
    "enter_event_loop",
    "evicts",
    "exit_method",
    "has_hash_tag",
    "in_calling_thread",
    "iterate",
    "iterate_ahead",
    "keep_open",
    "key_of_rate_limit",
    "known_evicts",
    "known_partition_count",
    "leave_block",
    "may_fork_unannounced",
    "needs_its_keys",
    "partition_count",
    "partition_of",
    "prepared",
    "release_in_background",
    "release_lease",
    "require_one_partition",
    "set_signal_handler",
    "sleep_while_open",
    "start_in_background",
    "steady_ns",
    "store_identity",
    "sync_store",
    "tag_of_partition",
    "take_turn",
    "unwrap",
]
