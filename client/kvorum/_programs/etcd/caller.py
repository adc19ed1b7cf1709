"""What a transport passes to a service with each call."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from kvorum import limits
from kvorum._programs.etcd.memory import Budget
from kvorum.kv import KV


@dataclass(frozen=True, slots=True)
class Caller:
    """The user and the protocol of one call. A service does not keep it after the call."""

    kv: KV
    """The store, with the permissions of the calling user. Its reads are linearizable."""

    client_urls: Sequence[str] = ()
    """The URLs of the gateways for the protocol of the call. The first is that of this gateway."""

    progress_seconds: float = limits.DEFAULT_PROGRESS_INTERVAL_MS / 1000
    """How often a watch with `progress_notify` reports its revision while it has no events."""

    memory: Budget = field(default_factory=Budget)
    """The memory that all calls of a gateway share."""
