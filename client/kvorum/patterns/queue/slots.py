"""The limit of jobs that a worker runs at a time, for all of its queues together."""

import asyncio


class Slots:
    """Limits how many jobs a worker runs at a time.

    A slot is occupied before its job is taken. Waiting callers get slots in turn.
    """

    def __init__(self, count: int) -> None:
        self.used = 0
        self.uses = 0
        """How often a slot was occupied. While it does not change, no job is taken."""
        self._semaphore = asyncio.Semaphore(count)

    @property
    def are_full(self) -> bool:
        return self._semaphore.locked()

    async def occupy(self) -> None:
        await self._semaphore.acquire()
        self.used += 1
        self.uses += 1

    def free(self) -> None:
        self.used -= 1
        self._semaphore.release()
