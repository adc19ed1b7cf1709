"""Creates random requests of etcd's API, among them many with mistakes or unusual arguments."""

from collections.abc import Callable
from random import Random
from typing import Final

from google.protobuf.message import Message

from kvorumpb.etcd import etcd_pb2 as pb

KEYS: Final = (
    *(b"a", b"a\0", b"a/1", b"b", b"\xff", b"\0"),
    *(b"a/2", b"a0", b"b\xc3\xa4", b"b\xed\xa0\x80", b"c\x80", b"\xff\xff"),
)
"""etcd keeps equal records in the order of their keys only if it sorts at most 12 records."""

_VALUES: Final = (b"", b"1", b"2", b"10", b"\xff\0", b'{"a": 1}')
_LEASES: Final = (1, 2, 3, -4, 2**63 - 1)
_KV: Final = "/etcdserverpb.KV/"
_LEASE: Final = "/etcdserverpb.Lease/Lease"


class Requests:
    """Draws requests. The test keeps `revision` up to date, so that they refer to recent ones."""

    def __init__(self, seed: int, *, is_old: bool) -> None:
        """`is_old` avoids what etcd before 3.7 can answer differently."""
        self.random = Random(seed)
        self.keys = KEYS[:6] if is_old else KEYS
        self.revision = 1
        self._is_old = is_old

    def call(self) -> tuple[str, Message]:
        """Return the path of a method and a request."""
        lease = self._lease()
        choices: list[tuple[int, str, Callable[[], Message]]] = [
            (25, _KV + "Range", lambda: self._range(in_transaction=False)),
            (20, _KV + "Put", self._put),
            (4, _KV + "DeleteRange", self._delete),
            (35, _KV + "Txn", self._transaction),
            (5, _LEASE + "Grant", self._grant),
            (1, _LEASE + "Revoke", lambda: pb.LeaseRevokeRequest(ID=lease)),
            (2, _LEASE + "KeepAlive", lambda: pb.LeaseKeepAliveRequest(ID=lease)),
            (3, _LEASE + "TimeToLive", lambda: pb.LeaseTimeToLiveRequest(ID=lease, keys=True)),
            (1, _LEASE + "Leases", pb.LeaseLeasesRequest),
        ]
        _, path, create = self.random.choices(choices, [weight for weight, *_ in choices])[0]
        return path, create()

    def compaction(self) -> pb.CompactionRequest:
        return pb.CompactionRequest(revision=max(self._revision(), 1), physical=True)

    def watch(self) -> pb.WatchCreateRequest:
        kinds = (pb.WatchCreateRequest.NOPUT, pb.WatchCreateRequest.NODELETE)
        return pb.WatchCreateRequest(
            key=self.random.choice(self.keys),
            range_end=self._range_end(),
            start_revision=max(self._revision(), 0) if self._chance(0.7) else 0,
            prev_kv=self._chance(0.5),
            filters=[kind for kind in kinds if self._chance(0.15)],
        )

    def _range(self, *, in_transaction: bool) -> pb.RangeRequest:
        request = pb.RangeRequest(
            key=self._key(),
            range_end=self._range_end(),
            limit=self.random.choice((0, 0, 0, 1, 1, 2, 3, -1, 2**63 - 1)),
            serializable=self._chance(0.2),
            keys_only=self._chance(0.2),
            count_only=self._chance(0.1),
        )
        if self._chance(0.3):
            # In a transaction, etcd takes a negative revision for a compacted one.
            request.revision = max(self._revision(), 0 if in_transaction else -1)
        if self._chance(0.6):
            request.sort_order = self.random.choice(pb.RangeRequest.SortOrder.values())
            request.sort_target = self.random.choice(pb.RangeRequest.SortTarget.values())
        if self._chance(0.01) and not self._is_old:
            request.MergeFromString(self.random.choice((b"\x28\x07", b"\x30\x07")))  # no such sort
        for bound in ("min_mod", "max_mod", "min_create", "max_create"):
            if self._chance(0.08):
                setattr(request, f"{bound}_revision", self._revision())
        return request

    def _put(self) -> pb.PutRequest:
        ignore_value, ignore_lease = self._chance(0.1), self._chance(0.1)
        has_value = self._chance(0.1 if ignore_value else 1)
        return pb.PutRequest(
            key=self._key(),
            value=self.random.choice(_VALUES) if has_value else b"",
            lease=self._lease() if self._chance(0.05 if ignore_lease else 0.3) else 0,
            prev_kv=self._chance(0.4),
            ignore_value=ignore_value,
            ignore_lease=ignore_lease,
        )

    def _delete(self) -> pb.DeleteRangeRequest:
        range_end = self._range_end() if self._chance(0.4) else b""
        return pb.DeleteRangeRequest(
            key=self._key(), range_end=range_end, prev_kv=self._chance(0.5)
        )

    def _transaction(self) -> pb.TxnRequest:
        count = 129 if self._chance(0.005) else self.random.choice((0, 1, 1, 1, 2, 3))
        compares = [self._compare() for _ in range(count)]
        return pb.TxnRequest(compare=compares, success=self._branch(), failure=self._branch())

    def _branch(self) -> list[pb.RequestOp]:
        branch = [self._operation() for _ in range(self.random.randrange(5))]
        if any(operation.HasField("request_put") for operation in branch):
            # etcd overlooks that a delete to the end includes a put key (docs/reference/etcd.md).
            return [each for each in branch if each.request_delete_range.range_end != b"\0"]
        return branch

    def _operation(self) -> pb.RequestOp:
        choices = (
            pb.RequestOp(request_range=self._range(in_transaction=True)),
            pb.RequestOp(request_put=self._put()),
            pb.RequestOp(request_delete_range=self._delete()),
            pb.RequestOp(),
        )
        return self.random.choices(choices, (50, 35, 15, 0.2))[0]

    def _compare(self) -> pb.Compare:
        compare = pb.Compare(
            key=self._key(),
            range_end=self._range_end() if self._chance(0.4) else b"",
            result=self.random.choice(pb.Compare.CompareResult.values()),
            target=self.random.choice(pb.Compare.CompareTarget.values()),
        )
        targets = pb.Compare.CompareTarget.values()
        match self.random.choice(targets) if self._chance(0.05) else compare.target:
            case pb.Compare.VERSION:
                compare.version = self.random.randrange(-1, 4)
            case pb.Compare.CREATE:
                compare.create_revision = self._revision()
            case pb.Compare.MOD:
                compare.mod_revision = self._revision()
            case pb.Compare.VALUE:
                compare.value = self.random.choice(_VALUES)
            case _:
                compare.lease = self._lease() if self._chance(0.7) else 0
        return compare

    def _grant(self) -> pb.LeaseGrantRequest:
        ttl = self.random.choice((1_000, 5_000, 1_000_000, 1_000_000, 9_000_000_001))
        return pb.LeaseGrantRequest(ID=self.random.choice(_LEASES), TTL=ttl)

    def _key(self) -> bytes:
        return b"" if self._chance(0.005) else self.random.choice(self.keys)

    def _range_end(self) -> bytes:
        return self.random.choice((b"", b"\0", b"\xff\xff\xff", self.random.choice(KEYS)))

    def _lease(self) -> int:
        return 0 if self._chance(0.05) else self.random.choice(_LEASES)

    def _revision(self) -> int:
        if self._chance(0.2):
            return self.random.choice((-1, 0, 0, 1, self.random.randint(1, self.revision)))
        return self.revision + self.random.randint(-12, 2)

    def _chance(self, probability: float) -> bool:
        return self.random.random() < probability
