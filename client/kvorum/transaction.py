"""Transactions whose writes depend on what they read.

    async def increment(txn):
        entry = await txn.get("a")
        txn.put("a", entry.value + 1)

    await kv.transaction().run(increment)

The code is in _calls/transaction.py.
"""

from kvorum._base.threads.transaction_guard import outside_transaction
from kvorum._blocking.attempts import SyncAttempts
from kvorum._blocking.generated.transaction import SyncTransaction
from kvorum._blocking.wrapper import Run
from kvorum._calls.transaction import Attempts, Transaction

__all__ = [
    "Attempts",
    "Run",
    "SyncAttempts",
    "SyncTransaction",
    "Transaction",
    "outside_transaction",
]
