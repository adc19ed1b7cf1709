"""The keys that a call uses, for samples and for the log of slow calls.

Rule: a subject contains no value, and no value of an index. A key can contain a secret, so the log
gets only its `prefix`.
"""

import re
from collections.abc import Iterator
from os.path import commonprefix
from typing import Final, NamedTuple

from kvorum._base.protocol.operations import KINDS
from kvorum_node.storage.layout import prefix_end
from kvorumpb.v1.command_pb2 import KeyRange, Transaction
from kvorumpb.v1.kv_pb2 import Call, ListRequest

MAX_NAME_BYTES: Final = 256
"""A sample keeps only this beginning of a key."""

_NAME: Final = rb"[A-Za-z_{][\w.{}-]{0,18}"
"""It is too short for a token."""
_PREFIX: Final = re.compile(
    rb"(django:%b|%b:):\d{1,9}:(%b[:/]|[a-z]{1,19}[._-])?" % (_NAME, _NAME, _NAME)
    + rb"|((cache|queue|rate_limit):|/)?%b[:/]" % _NAME
)
"""The first part of a key. Three patterns add their name. In a cache of Django, the key of the
program follows `PREFIX:KEY_PREFIX:VERSION:`."""


class Subject(NamedTuple):
    operation: str
    keys: bytes
    """A key, the common beginning of several keys with `*`, or `index NAME`."""

    @property
    def prefix(self) -> bytes:
        """Such as `user:*`. It is `*` if the key does not begin with a name."""
        if self.operation == "find":
            return self.keys
        return (found[0] if (found := _PREFIX.match(self.keys)) else b"") + b"*"


def subjects_of_call(call: Call) -> Iterator[Subject]:
    """The call may be invalid. Calls about leases, clients and namespaces have no subjects."""
    match request := call.WhichOneof("request"):
        case "get" | "put" | "delete":
            yield Subject(request, getattr(call, request).key)
        case "list":
            yield _of_list(call.list)
        case "txn":
            yield from subjects_of_transaction(call.txn.transaction)


def subjects_of_transaction(transaction: Transaction) -> Iterator[Subject]:
    for operation in (*transaction.operations, *transaction.otherwise):
        if (name := operation.WhichOneof("operation")) is None:
            continue
        asked = getattr(operation, name)
        match KINDS[name].scope:
            case "key":
                yield Subject(name, asked.key)
            case "range":
                yield Subject(name, _of_range(asked.range))
            case "prefix":
                yield Subject(name, asked.prefix + b"*")
            case "limits":
                yield from (Subject(name, limit.key) for limit in asked.limits)
    for check in transaction.checks:
        yield Subject("check", _of_range(check.range) if check.HasField("range") else check.key)


def _of_list(request: ListRequest) -> Subject:
    if request.HasField("index"):
        return Subject("find", b"index " + request.index.index.encode())
    is_range = request.HasField("range")
    return Subject("list", _of_range(request.range) if is_range else request.prefix + b"*")


def _of_range(keys: KeyRange) -> bytes:
    start, end = keys.start[:MAX_NAME_BYTES], keys.end[:MAX_NAME_BYTES]
    common = commonprefix([start, end]) or b""  # noqa: RUF071 - keys are not paths
    return (start if end == prefix_end(start) else common) + b"*"
