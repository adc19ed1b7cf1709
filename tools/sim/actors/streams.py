"""Calls that append to a stream, and a mutant for them.

The clients of some groups make these calls in addition to those of calls.py, whose lists and
watches of all keys read the stream.
"""

from typing import Final

from kvorum_node.machine.transactions import streams
from kvorumpb.v1.command_pb2 import AppendOperation, Transaction
from kvorumpb.v1.kv_pb2 import Call, TxnRequest
from tools.sim.actors.calls import Repertoire, Seen

WITH_STREAMS: Final = 0.15
"""The share of the groups without leases whose clients append."""
PREFIX: Final = b"s:"


class StreamRepertoire(Repertoire):
    def write(self, call: int, seen: Seen) -> tuple[Call, Transaction]:
        random = self._random
        if random.random() > 0.6:
            return super().write(call, seen)
        append = AppendOperation(
            prefix=PREFIX,
            values=[b"s%d-%d-%d" % (self._client, call, n) for n in range(random.randint(1, 3))],
            ttl_ms=self._ttl_ms(),
            max_length=random.choice((0, 2, 5)),
            status=AppendOperation.WRITING if random.random() < 0.05 else AppendOperation.UNCHANGED,
        )
        transaction = Transaction(operations=[{"append": append}])
        return Call(id=call, txn=TxnRequest(transaction=transaction)), transaction


MUTANTS: Final = (
    (
        "keep-an-expired-stream",
        "the entries of a stream are deleted with its state",
        streams,
        "remains",
        lambda *_: iter(()),
    ),
)
