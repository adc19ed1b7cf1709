"""Converts between the keys and records of etcd's API and those of kvorum."""

from dataclasses import dataclass
from typing import Any, Final

from kvorum import limits
from kvorum.codecs import encode_bound
from kvorum.entry import Entry
from kvorumpb.etcd import etcd_pb2 as pb

CLUSTER_ID: Final = int.from_bytes(b"kvorum")
MEMBER_ID: Final = 1
"""Each gateway presents itself as the first member, and as the leader."""
RAFT_TERM: Final = 1
"""Clients reject an answer whose term is lower than an earlier one, because it may be outdated.
No answer of a gateway is outdated, and a constant never decreases, whichever gateway answers."""

TO_THE_END: Final = b"\0"


def header(revision: int) -> pb.ResponseHeader:
    return pb.ResponseHeader(
        cluster_id=CLUSTER_ID, member_id=MEMBER_ID, revision=revision, raft_term=RAFT_TERM
    )


def key_value(entry: Entry[Any]) -> pb.KeyValue:
    """Convert an entry that was read with the type "bytes", or without its value."""
    return pb.KeyValue(
        key=encode_bound(entry.key),
        create_revision=entry.created_revision,
        mod_revision=entry.revision,
        version=entry.version,
        value=entry.value,
        lease=entry.lease or 0,
    )


@dataclass(frozen=True, slots=True)
class Span:
    """The keys from `start` to `end`, as the methods of a store take them. It is never empty."""

    start: bytes
    end: bytes | None
    """The first key after the span. None includes the last key of the store."""

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (self.end is None or key < self.end)


def span_of(key: bytes, range_end: bytes = b"") -> Span | None:
    """Return the keys that a request selects. None if no key can be among them."""
    start = _bound(key)
    end = None if range_end == TO_THE_END else _bound(range_end or key + b"\0")
    if start is None or (end is not None and end <= start):
        return None
    return Span(start, end)


def prefix_end(prefix: bytes) -> bytes:
    """Return the `range_end` that selects all keys with the prefix."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else TO_THE_END


def _bound(bound: bytes) -> bytes | None:
    """Return the first possible key from `bound` on. A store refuses longer bounds than keys."""
    if len(bound) <= limits.MAX_KEY_BYTES:
        return bound
    following = prefix_end(bound[: limits.MAX_KEY_BYTES])
    return None if following == TO_THE_END else following
