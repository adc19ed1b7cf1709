"""What a pattern needs besides the store: checks of arguments, a clock, and ways to serve threads.

    stores.py      checks the kind of a store; the same store for threads or other processes
    partitions.py  the partition of a key; refuses partitions for a pattern that needs just one
    eviction.py    whether the namespace of a store evicts records
    turns.py       lets the callers of a store change a record one after another
    releases.py    gives a lease back, also after a cancellation and during an outage
    threads.py     asynchronous iterators for threads; callbacks that run in the calling thread
    batches.py     passes the items of iterators between threads in batches
    blocks.py      `with` blocks of threads, which also end if a signal handler raises

`ExitHook` runs a coroutine when the process ends. `RenewedLease` renews something with a TTL.
`GuardedProcess` runs a program that leaves no processes behind. `Deadline` gives all round trips of
a call one timeout, and pauses after conflicts.

The names in `__all__` are public. The modules are not. This package is frozen: its names stay, and
it gets no new ones.
"""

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
from kvorum._platform.forks import may_fork_unannounced
from kvorum._platform.greenlets import Mutex
from kvorum._platform.guarded_process import GuardedProcess
from kvorum._platform.os_threads import OSThread
from kvorum._platform.primitives import SimpleQueue
from kvorum._platform.process_stamp import ProcessStamp
from kvorum._platform.signals import set_signal_handler
from kvorum._platform.system import steady_ns
from kvorum._shared.declined import DECLINED, Declined
from kvorum._shared.merged_list import NO_REVISION
from kvorum._shared.namespaces import tag_of_partition
from kvorum._shared.partitions import key_of_rate_limit
from kvorum._threads.blocks import exit_method
from kvorum._threads.caller import current_caller, enter_event_loop
from kvorum._threads.exit_hooks import ExitHook
from kvorum.toolkit.blocks import acquire, enter_block, leave_block
from kvorum.toolkit.eviction import evicts, known_evicts, needs_its_keys
from kvorum.toolkit.partitions import (
    check_one_partition,
    check_partition_of_writes,
    has_hash_tag,
    known_partition_count,
    partition_count,
    partition_of,
    require_one_partition,
)
from kvorum.toolkit.releases import clean_up, release_in_background, release_lease
from kvorum.toolkit.stores import (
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
from kvorum.toolkit.threads import (
    CallingThread,
    in_calling_thread,
    iterate,
    iterate_ahead,
    prepared,
)
from kvorum.toolkit.turns import take_turn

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
