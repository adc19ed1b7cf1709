"""The texts of operation errors, which must not change.

The results of clients' writes are part of the state (machine/clients.py), and these results contain
the texts. During an update, nodes of two versions apply the same entries. If a text differed, their
states would too, and the verification would stop a node.
"""

import pytest

from kvorum import limits
from kvorum_node.machine import Machine
from kvorumpb.v1.command_pb2 import (
    AddOperation,
    DeleteRangeOperation,
    KeyRange,
    ListOperation,
    Operation,
)
from tools.support.commands import add, get, indexed, put, run_one

ALL_KEYS = KeyRange()
RANGE_TOO_LARGE = (
    "the range has more than the 10,000 records that one operation may look at, or the transaction"
    " more than 2, or than 1,000 bytes to remove: take a smaller range, or a limit"
)
EXPIRY_OUT_OF_RANGE = (
    "a time to live of 9223372036854775807 ms from 1000 on ends beyond the range of int64: the"
    " clock of the cluster is wrong"
)
RESULT_TOO_LARGE = (
    "the transaction reads 1069 bytes; at most 1000 are returned: read large values with get and"
    " list"
)
TEXTS = {
    "not an integer": (
        add(b"text"),
        "the value is not an integer: add needs the decimal text of an int64, such as -7",
    ),
    "overflow": (
        add(b"one", limits.MAX_INTEGER),
        "adding 9223372036854775807 would give 9223372036854775808, beyond the range of int64",
    ),
    "above the maximum": (
        Operation(add=AddOperation(key=b"one", amount=5, max=3)),
        "adding 5 to 1 would give 6, more than the max 3",
    ),
    "below the minimum": (
        Operation(add=AddOperation(key=b"one", amount=-5, min=0)),
        "adding -5 to 1 would give -4, less than the min 0",
    ),
    "expiry time": (put(b"a", ttl_ms=limits.MAX_INTEGER), EXPIRY_OUT_OF_RANGE),
    "unique index": (
        put(b"b", entries=[indexed("mail", b"ann" * 20, unique=True)]),
        f"the value {'ann' * 16!r} of the unique index 'mail' belongs to 'owner'",
    ),
    "replaced data": (
        put(b"large"),
        "the transaction replaces or removes 1012 bytes; at most 1000 may be: split it",
    ),
    "result": (get(b"large"), RESULT_TOO_LARGE),
    "listed range": (
        Operation(list=ListOperation(range=ALL_KEYS, keys_only=True)),
        RANGE_TOO_LARGE,
    ),
    "deleted range": (
        Operation(delete_range=DeleteRangeOperation(range=ALL_KEYS)),
        RANGE_TOO_LARGE,
    ),
}


@pytest.mark.parametrize("name", TEXTS)
def test_the_text_of_an_operation_error_does_not_change(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    run_one(
        machine,
        put(b"text", b"x"),
        put(b"one", b"1"),
        put(b"large", bytes(1000)),
        put(b"owner", entries=[indexed("mail", b"ann" * 20, unique=True)]),
        log_time_ms=1000,
    )
    monkeypatch.setattr(limits, "MAX_TRANSACTION_RECORDS", 2)
    monkeypatch.setattr(limits, "MAX_REPLACED_BYTES", 1000)
    monkeypatch.setattr(limits, "MAX_RESULT_BYTES", 1000)
    operation, text = TEXTS[name]

    assert run_one(machine, operation, log_time_ms=1000).error.message == text
