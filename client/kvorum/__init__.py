"""kvorum: a replicated, strongly consistent key-value store.

    kv = await kvorum.open("memory:")                            # embedded, nothing on disk
    kv = await kvorum.open("./data")                             # embedded, durable
    kv = await kvorum.open("kvorum://h1:7100,h2:7100,h3:7100")   # a cluster

    await kv.put("user:1", {"name": "alice"})
    entry = await kv.get("user:1")

`open_sync` returns a store with the same methods, without `await`.

Importing kvorum is fast. Modules that need protobuf or gRPC are imported when they are first used.
"""

from typing import TYPE_CHECKING, Any

from kvorum import errors, keys, limits
from kvorum._base import version as _version
from kvorum._base.lazy_names import lazy_names
from kvorum.errors import (
    AccessChangeRefused,
    BatchIncomplete,
    BatchInterrupted,
    CertificateInvalid,
    ClientForgotten,
    Closed,
    Compacted,
    Conflict,
    CrossPartition,
    DataDirectoryInUse,
    DataDirectoryLost,
    DataDirectoryMismatch,
    DeadlineExceeded,
    DecodeError,
    FeatureUnavailable,
    FutureRevision,
    IndexIncomplete,
    IndexRequired,
    IntegerOverflow,
    InvalidArgument,
    InvalidCursor,
    InvalidTarget,
    InvalidToken,
    KeyNotFound,
    KvorumError,
    LeaseExists,
    LeaseLost,
    LeaseNotFound,
    LimitExceeded,
    LockLost,
    LockTimeout,
    MembershipChangeRefused,
    NamespaceExists,
    NamespaceNotFound,
    NoLeader,
    NoNodeReachable,
    NotAnInteger,
    NotLeader,
    OperationFailed,
    OutcomeUnknown,
    OutOfBounds,
    Overloaded,
    PermissionDenied,
    QuotaExceeded,
    RangeTooLarge,
    RateLimited,
    RemovedFromCluster,
    ResultForgotten,
    ResultTooLarge,
    ShuttingDown,
    StateCorrupt,
    StorageError,
    StreamEnded,
    StreamFailed,
    StreamGap,
    StreamNotFound,
    TooStale,
    Unauthenticated,
    Unavailable,
    UniqueViolation,
    UnknownFlag,
)

if TYPE_CHECKING:
    from kvorum._base.security import TLS
    from kvorum.atomic import Atomic, AtomicResult, SyncAtomic
    from kvorum.codecs import Codec
    from kvorum.entry import Entry, IndexEntry, Page, UpTo
    from kvorum.kv import KV
    from kvorum.leases import KeyLease, LeaseInfo, Leases, SyncKeyLease, SyncLeases
    from kvorum.model import RateLimit, RateLimitResult, RateLimitState, Size, Sum, Touches, Usage
    from kvorum.namespaces import NamespaceInfo, Namespaces, SyncNamespaces
    from kvorum.opening import open, open_sync  # noqa: A004 - the name follows the built-in open
    from kvorum.sync import SyncKV
    from kvorum.transaction import (
        Attempts,
        SyncAttempts,
        SyncTransaction,
        Transaction,
        outside_transaction,
    )
    from kvorum.watching import Change, Changes, SyncWatch, Watch

    __version__: str

__all__ = [
    "KV",
    "TLS",
    "AccessChangeRefused",
    "Atomic",
    "AtomicResult",
    "Attempts",
    "BatchIncomplete",
    "BatchInterrupted",
    "CertificateInvalid",
    "Change",
    "Changes",
    "ClientForgotten",
    "Closed",
    "Codec",
    "Compacted",
    "Conflict",
    "CrossPartition",
    "DataDirectoryInUse",
    "DataDirectoryLost",
    "DataDirectoryMismatch",
    "DeadlineExceeded",
    "DecodeError",
    "Entry",
    "FeatureUnavailable",
    "FutureRevision",
    "IndexEntry",
    "IndexIncomplete",
    "IndexRequired",
    "IntegerOverflow",
    "InvalidArgument",
    "InvalidCursor",
    "InvalidTarget",
    "InvalidToken",
    "KeyLease",
    "KeyNotFound",
    "KvorumError",
    "LeaseExists",
    "LeaseInfo",
    "LeaseLost",
    "LeaseNotFound",
    "Leases",
    "LimitExceeded",
    "LockLost",
    "LockTimeout",
    "MembershipChangeRefused",
    "NamespaceExists",
    "NamespaceInfo",
    "NamespaceNotFound",
    "Namespaces",
    "NoLeader",
    "NoNodeReachable",
    "NotAnInteger",
    "NotLeader",
    "OperationFailed",
    "OutOfBounds",
    "OutcomeUnknown",
    "Overloaded",
    "Page",
    "PermissionDenied",
    "QuotaExceeded",
    "RangeTooLarge",
    "RateLimit",
    "RateLimitResult",
    "RateLimitState",
    "RateLimited",
    "RemovedFromCluster",
    "ResultForgotten",
    "ResultTooLarge",
    "ShuttingDown",
    "Size",
    "StateCorrupt",
    "StorageError",
    "StreamEnded",
    "StreamFailed",
    "StreamGap",
    "StreamNotFound",
    "Sum",
    "SyncAtomic",
    "SyncAttempts",
    "SyncKV",
    "SyncKeyLease",
    "SyncLeases",
    "SyncNamespaces",
    "SyncTransaction",
    "SyncWatch",
    "TooStale",
    "Touches",
    "Transaction",
    "Unauthenticated",
    "Unavailable",
    "UniqueViolation",
    "UnknownFlag",
    "UpTo",
    "Usage",
    "Watch",
    "__version__",
    "errors",
    "keys",
    "limits",
    "open",
    "open_sync",
    "outside_transaction",
]

_LAZY_NAMES = {
    ".atomic": ("Atomic", "AtomicResult", "SyncAtomic"),
    ".codecs": ("Codec",),
    ".entry": ("Entry", "IndexEntry", "Page", "UpTo"),
    ".kv": ("KV",),
    ".leases": ("KeyLease", "LeaseInfo", "Leases", "SyncKeyLease", "SyncLeases"),
    ".model": ("RateLimit", "RateLimitResult", "RateLimitState", "Size", "Sum", "Touches", "Usage"),
    ".namespaces": ("NamespaceInfo", "Namespaces", "SyncNamespaces"),
    ".opening": ("open", "open_sync"),
    "._base.security": ("TLS",),
    ".sync": ("SyncKV",),
    ".transaction": (
        "Attempts",
        "SyncAttempts",
        "SyncTransaction",
        "Transaction",
        "outside_transaction",
    ),
    ".watching": ("Change", "Changes", "SyncWatch", "Watch"),
}

if not TYPE_CHECKING:
    _find, __dir__ = lazy_names(__name__, _LAZY_NAMES)

    def __getattr__(name: str) -> Any:
        return _version.installed_version() if name == "__version__" else _find(name)
