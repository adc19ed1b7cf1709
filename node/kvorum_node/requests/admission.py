"""The resources that the calls of all groups of a node share."""

import asyncio

from kvorum_node.budget import DEFAULT_BUDGET_BYTES, Budget
from kvorum_node.requests.bulk import BulkQueue


class Admission(Budget):
    def __init__(self, budget_bytes: int = DEFAULT_BUDGET_BYTES) -> None:
        super().__init__(budget_bytes)
        self.bulk = BulkQueue()
        self.long_reads = asyncio.Lock()
        """The long reads of all groups take turns, one in each iteration of the event loop."""
