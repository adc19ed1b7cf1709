"""The records that a guest has read. It answers gets from them without asking the owner.

These reads are linearizable. A copy is used only while all of this holds:

- The version of its key (_base/protocol/change_table.py) is the one from *before* its read was
  sent. The owner announces a change and applies it without a pause, so a later read sees the
  change.
- The owner that created the table still serves this guest. A later owner does not update this
  table.
- Its TTL is not over, counted from the moment at which its read was sent.

A record with a key lease gets no copy, because the guest does not know when that lease ends.

On a processor with weak memory ordering, such as ARM, a guest can see a new revision in the table
before the new version of a key, and Python has no memory barrier. The owner then answers all reads
of transactions, because their records must belong to one revision. A plain get does not return this
revision to its caller.

Any thread may use the copies, and a signal handler may interrupt it, so there is no lock. Each
change is one operation on a dict. A race can only lose a copy, or miscount some bytes.
"""

import math
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from kvorum import limits
from kvorum._base.platform.system import HAS_ORDERED_MEMORY, steady_ns
from kvorum._base.protocol.change_table import MAX_GROUP, ChangeTable
from kvorum._base.protocol.declined import DECLINED, Declined
from kvorumpb.v1.command_pb2 import Record
from kvorumpb.v1.kv_pb2 import LINEARIZABLE, STALE, Call, Reply

_COPY_BYTES: Final = 400
"""The memory of the objects of a copy, without its key and its record."""
_NS_PER_LOG_MS: Final = 999_000
"""Log time can run 0.05 % faster than the clock of the machine (group/log_clock.py of the node)."""


class _Copy(NamedTuple):
    version: int
    record: bytes
    """Serialized, so that each caller gets its own message. Empty if the key is absent."""
    expires_ns: float
    revision: int
    log_time_ms: int


class Copies:
    """The copies of all groups, for as long as one owner serves."""

    def __init__(self, table: ChangeTable, is_current: Callable[[], bool]) -> None:
        """`is_current` returns whether the owner still serves this guest."""
        self._table = table
        self._is_current = is_current
        self._recent: dict[tuple[int, bytes], _Copy] = {}
        self._older: dict[tuple[int, bytes], _Copy] = {}
        """The previous `_recent`. When `_recent` has filled half of the memory, it takes this
        place, and these copies are dropped. A copy that is used moves back to `_recent`."""
        self._recent_bytes = 0

    def record(self, group: int, key: bytes) -> Record | Declined | None:
        """Return the record of the key; None if it is absent."""
        if (copy := self._find(group, key)) is None or not self._is_current():
            return DECLINED
        return Record.FromString(copy.record) if copy.record else None

    def answer(self, group: int, call: Call, keys: Sequence[bytes]) -> Reply | Declined:
        """Return the reply of the owner to a call that reads the keys.

        Each copy has been current from before this method until its check. All of them are
        therefore the records at the revision that is read first.
        """
        revision, log_time_ms = self._table.position(group)
        records = []
        for key in keys:
            if (copy := self._find(group, key)) is None:
                return DECLINED
            records.append(copy.record)
            revision, log_time_ms = max(revision, copy.revision), max(log_time_ms, copy.log_time_ms)
        if sum(map(len, records)) > limits.MAX_RESULT_BYTES // 2 or not self._is_current():
            return DECLINED
        reply = Reply()
        if call.HasField("get"):
            reply.get.revision, reply.get.log_time_ms = revision, log_time_ms
            if records[0]:
                reply.get.record.MergeFromString(records[0])
            return reply
        result = reply.txn.result
        result.succeeded, result.revision, result.log_time_ms = True, revision, log_time_ms
        for record in records:
            found = result.results.add().get
            found.SetInParent()
            if record:
                found.record.MergeFromString(record)
        return reply

    def expect(self, group: int, keys: Sequence[bytes]) -> Callable[[Reply], None]:
        """Prepare to copy the result of a read. Call this before the read is sent.

        Returns a function that takes the reply, and keeps the copies.
        """
        versions, sent_ns = [self._table.version(group, key) for key in keys], steady_ns()

        def keep(reply: Reply) -> None:
            if reply.HasField("get"):
                records, now_ms = [reply.get.record], reply.get.now_ms
                position = reply.get.revision, reply.get.log_time_ms
            else:
                result = reply.txn.result
                records, now_ms = [each.get.record for each in result.results], reply.txn.now_ms
                position = result.revision, result.log_time_ms
            for key, version, record in zip(keys, versions, records, strict=True):
                expires_ns = math.inf
                if record.expire_time_ms:  # `now_ms` is rounded down
                    expires_ns = sent_ns + (record.expire_time_ms - now_ms - 1) * _NS_PER_LOG_MS
                if not record.lease:
                    copy = _Copy(version, record.SerializeToString(), expires_ns, *position)
                    self._add(group, key, copy)

        return keep

    def _find(self, group: int, key: bytes) -> _Copy | None:
        recent = self._recent.get((group, key))
        copy = recent or self._older.get((group, key))
        if copy is None or copy.version != self._table.version(group, key):
            return None
        if steady_ns() >= copy.expires_ns:
            return None
        if recent is None:
            self._add(group, key, copy)
        return copy

    def _add(self, group: int, key: bytes, copy: _Copy) -> None:
        if len(copy.record) > limits.MAX_GUEST_COPIES_BYTES // 32:
            return
        size = _COPY_BYTES + len(key) + len(copy.record)
        if self._recent_bytes + size > limits.MAX_GUEST_COPIES_BYTES // 2:
            self._older, self._recent, self._recent_bytes = self._recent, {}, 0
        self._recent_bytes += size
        self._recent[group, key] = copy


def keys_to_copy(group: int, call: Call) -> Sequence[bytes]:
    """Return the keys of a call that only gets current records. Other calls have none."""
    is_transaction = call.HasField("txn") or call.get.consistency == LINEARIZABLE
    if group > MAX_GROUP or (is_transaction and not HAS_ORDERED_MEMORY):
        return ()
    if call.HasField("get"):
        # A stale read gets no copy: a new owner answers it before it has applied its log.
        get = call.get
        return () if get.revision or get.include_deleted or get.consistency == STALE else (get.key,)
    transaction = call.txn.transaction
    operations = transaction.operations
    if transaction.checks or len(operations) > limits.MAX_TRANSACTION_OPERATIONS:
        return ()
    if transaction.otherwise or not all(operation.HasField("get") for operation in operations):
        return ()
    return [operation.get.key for operation in operations]
