"""The lease of a worker for a job.

The hold keeps other workers away, and can expire. The running place has the same value, and stays
until the job is moved. So the job belongs to its worker until another worker takes it.

Renewing and leaving may use the headroom, because only workers can empty a full queue.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from kvorum.atomic import Atomic, SyncAtomic
from kvorum.errors import Closed, QuotaExceeded
from kvorum.kv import KV
from kvorum.patterns.queue.layout import JobPlace, QueueKeys
from kvorum.patterns.shared.leases import Lease


class JobLease(Lease):
    """A lease that its worker gets back after an expiry, if nobody has taken the job."""

    def __init__(self, kv: KV, queue_keys: QueueKeys, running: JobPlace, seconds: float) -> None:
        super().__init__(kv, f"{queue_keys.holds}{running}", seconds)
        self._place: Final = f"{queue_keys.places}{running}"
        self.refusal: QuotaExceeded | None = None
        """The error of the last renewal, if even the headroom was full."""

    def enter(self, atomic: Atomic) -> None:
        """Write the running place and its hold."""
        self.write_to(atomic.put(self._place, self._value, type="json"))

    def leave[A: (Atomic, SyncAtomic)](self, atomic: A) -> A:
        """Delete the running place and its hold. Check that nobody else has taken the job."""
        atomic.check(self._place, value=self._value, type="json")
        atomic.delete(self.key)
        atomic.delete(self._place)
        return atomic.use_headroom()

    def keep(self) -> None:
        self.renew_with(self._renew, after_expiry=True)

    @contextmanager
    def ending(self) -> Iterator[None]:
        """Mark the block in which the worker deletes its hold.

        The work is done, so an expiry during the block cancels nothing.
        """
        with super().ending(), self.uninterrupted():
            yield

    async def _renew(self, timeout: float) -> bool:
        try:
            is_held = await self._renew_hold(timeout)
        except QuotaExceeded as refusal:
            self.refusal = refusal
            raise
        except Closed:
            return False
        self.refusal = None
        return is_held

    async def _renew_hold(self, timeout: float) -> bool:
        renewal = self._kv.atomic().use_headroom().touch(self.key, self.seconds)
        self.check(renewal)
        if (await renewal.otherwise().commit(timeout=timeout)).succeeded:
            return True
        holding = self._kv.atomic().check(self._place, value=self._value, type="json")
        holding.put(self.key, self._value, ttl=self.seconds, type="json")
        result = await holding.use_headroom().otherwise().commit(timeout=timeout)
        if not result.succeeded and not self._is_ending:
            self.end()
        return result.succeeded
