"""The copies of a near cache, and the rules that decide whether a copy may be returned.

This module is pure: callers pass the time, in nanoseconds of a clock that also counts while the
process is suspended. A copy is *current as of* a time if the store had this state at that time or
later. It is returned only until `max_staleness` after such a time. There are two proofs:

    read            A copy is current as of the time at which its read was sent.
    confirmation    The store is asked for its revision, and for the keys that `touch` has changed.
                    When the watch has reported this revision, all remaining copies are current as
                    of the time at which the question was sent.

Both times are taken before the request is sent, so a late answer proves less and never more.

Rules:

- A copy exists before its read is sent. An invalidation that overtakes the answer therefore finds
  the copy, and the answer is not kept.
- A copy that has become void stays void.
- `find`, `forget` and `forget_all` can be called in any thread. They only set single attributes.
  All other methods belong to one thread.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from kvorum.entry import Entry

_COPY_BYTES: Final = 600
"""The memory of the objects of a copy, without its key, value, metadata and index entries."""
_INDEX_ENTRY_BYTES: Final = 200

_NEVER_NS: Final = 2**63
_CLOCK_RATE: Final = 0.9
"""As for leases, the clock of the store may run up to 10 % faster than that of this process."""
_FAILOVER_SHIFT_NS: Final = 20_000_000
"""A new leader can continue with a log time that is some milliseconds ahead."""

_MAX_CONFIRMATIONS: Final = 8
"""How many confirmations wait for the watch. Older ones would no longer extend any copy."""


@dataclass(slots=True, eq=False)
class Copy:
    """What a read has found for a key, or will find."""

    key: str
    sent_ns: int
    """When the read was sent."""
    size: int
    entry: Entry[bytes] | None = None
    """None if the key is absent."""
    expires_ns: int = 0
    """The TTL of the entry is not over before this time. 0 until the read is answered."""
    revision: int = 0
    """The revision of the store at the read. Before the answer: the newest change of the key."""
    is_void: bool = False
    is_used: bool = False
    """Whether the copy was returned since eviction last passed it."""


@dataclass(frozen=True, slots=True)
class _Confirmation:
    sent_ns: int
    revision: int


class Copies:
    """The copies of one near cache, with a limit for their total size."""

    def __init__(self, *, max_staleness_ns: int, max_bytes: int) -> None:
        self.max_staleness_ns: Final = max_staleness_ns
        self.size = 0
        """The approximate memory of all copies, in bytes."""
        self._max_bytes = max_bytes
        self._copies: OrderedDict[str, Copy] = OrderedDict()
        """The copies by key, in the order in which eviction looks at them."""
        self._confirmed_until_ns = 0
        self._watched_revision = 0
        self._confirmations: deque[_Confirmation] = deque(maxlen=_MAX_CONFIRMATIONS)
        """The confirmations whose revision the watch has not reported yet."""

    def __len__(self) -> int:
        return len(self._copies)

    def find(self, key: str, now_ns: int) -> Copy | None:
        """Return the copy of the key, if it may be returned now."""
        # Read first: another thread may invalidate the copy, and then confirm all others.
        is_confirmed = now_ns < self._confirmed_until_ns
        copy = self._copies.get(key)
        if (
            copy is not None
            and now_ns < copy.expires_ns
            and not copy.is_void
            and (is_confirmed or now_ns < copy.sent_ns + self.max_staleness_ns)
        ):
            copy.is_used = True
            return copy
        return None

    # Reads.

    def begin(self, key: str, now_ns: int) -> Copy:
        """Create an empty copy. Call this before the read is sent, for one read of a key at a time.

        Several reads of a key could be answered in the wrong order.
        """
        self._remove(key)
        copy = self._copies[key] = Copy(key, now_ns, _COPY_BYTES + 2 * len(key))
        self.size += copy.size
        self._evict()
        return copy

    def can_share(self, copy: Copy, now_ns: int) -> bool:
        """Whether a call that begins now may wait for the read of this copy."""
        return not copy.is_void and now_ns < copy.sent_ns + self.max_staleness_ns

    def fill(
        self, copy: Copy, entry: Entry[bytes] | None, revision: int, ttl_ns: int | None
    ) -> None:
        """Take the answer of a read: the entry, the revision of the store, the remaining TTL."""
        size = 0 if entry is None else _size_of(entry)
        if self._is_overtaken(copy, revision) or copy.size + size > self._max_bytes:
            self._remove(copy.key)
        if self._copies.get(copy.key) is copy:
            copy.size += size
            self.size += size
        copy.entry, copy.revision = entry, revision
        # Set last, because it makes the copy visible to other threads.
        copy.expires_ns = _NEVER_NS if ttl_ns is None else _expiry_ns(copy.sent_ns, ttl_ns)
        self._evict()

    # Invalidations.

    def changed(self, key: str, revision: int) -> None:
        """Invalidate the copy of a key if it is older than a change that the watch reports."""
        copy = self._copies.get(key)
        if copy is None or copy.revision >= revision:
            return
        if copy.expires_ns:
            self._remove(key)
        else:
            copy.revision = revision

    def forget(self, key: str) -> None:
        """Make the copy of a key void, also if its read is not answered yet."""
        copy = self._copies.get(key)
        if copy is not None:
            copy.is_void = True

    def forget_all(self) -> None:
        """Make all copies void."""
        for copy in list(self._copies.values()):
            copy.is_void = True

    def clear(self) -> None:
        """Like `forget_all`, and free the memory."""
        self.forget_all()
        self._copies.clear()
        self.size = 0

    # Confirmations.

    def begin_watch(self, revision: int) -> None:
        """A new watch reports the changes after this revision.

        Its first confirmation must have no `touched`, because earlier changes may have been missed.
        """
        self._confirmations.clear()
        self._watched_revision = revision

    def watched(self, revision: int) -> None:
        """Record that the watch has reported all changes up to this revision."""
        self._watched_revision = revision
        while self._confirmations and self._confirmations[0].revision <= revision:
            sent_ns = self._confirmations.popleft().sent_ns
            self._confirmed_until_ns = sent_ns + self.max_staleness_ns

    def confirm(self, sent_ns: int, revision: int, touched: Iterable[str] | None) -> None:
        """Record the store's answer to a confirmation request that was sent at `sent_ns`.

        `touched` has the keys whose TTL has changed since the previous answer; None if unknown.
        """
        if touched is None:
            self.clear()
        for key in touched or ():
            self._remove(key)
        self._confirmations.append(_Confirmation(sent_ns, revision))
        self.watched(self._watched_revision)

    def _is_overtaken(self, copy: Copy, revision: int) -> bool:
        """Whether the watch has reported a change that the read has not seen."""
        return copy.revision > revision

    def _remove(self, key: str) -> None:
        copy = self._copies.pop(key, None)
        if copy is not None:
            copy.is_void = True
            self.size -= copy.size

    def _evict(self) -> None:
        """Remove the oldest copies, but give those that were used a second chance."""
        chances = len(self._copies)  # Other threads can mark copies as used all the time.
        while self.size > self._max_bytes:
            copy = next(iter(self._copies.values()))
            if copy.is_used and not copy.is_void and chances:
                copy.is_used, chances = False, chances - 1
                self._copies.move_to_end(copy.key)
            else:
                self._remove(copy.key)


def _expiry_ns(sent_ns: int, ttl_ns: int) -> int:
    """The earliest time at which a TTL can be over. Not 0, which marks an unanswered read."""
    return max(sent_ns + int(ttl_ns * _CLOCK_RATE) - _FAILOVER_SHIFT_NS, 1)


def _size_of(entry: Entry[bytes]) -> int:
    indexed = sum(_INDEX_ENTRY_BYTES + len(i.index) + len(i.value) for i in entry.index_entries)
    return len(entry.value) + len(entry.metadata) + indexed
