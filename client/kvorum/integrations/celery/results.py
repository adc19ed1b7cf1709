"""Writes the state of a task. A success is final, so a task that runs again cannot replace it.

The metadata of a result is its state, so the event loop of the store decodes no results.
"""

from dataclasses import dataclass

from celery import states

from kvorum.atomic import SyncAtomic
from kvorum.entry import Entry
from kvorum.integrations.celery.settings import call_timeout
from kvorum.sync import SyncKV


def state_of(entry: Entry[bytes]) -> str:
    return entry.metadata.decode()


@dataclass(frozen=True, slots=True)
class NewResult:
    """A state that is not stored yet."""

    key: str
    data: bytes
    state: str
    ttl: float | None

    def write_to(self, atomic: SyncAtomic, replaced: Entry[bytes] | None = None) -> SyncAtomic:
        """Add to a transaction, which fails unless the key still has the `replaced` entry."""
        atomic.check(self.key, revision=replaced.revision if replaced else 0)
        metadata = self.state.encode()
        return atomic.put(self.key, self.data, metadata=metadata, ttl=self.ttl, type="bytes")

    def write(self, store: SyncKV, stored: Entry[bytes] | None = None) -> None:
        """`stored` is the present entry, as far as the caller knows it."""
        while stored is None or state_of(stored) != states.SUCCESS:
            writing = self.write_to(store.atomic(), stored).otherwise().get(self.key, type="bytes")
            outcome = writing.commit(timeout=call_timeout())
            if outcome.succeeded:
                return
            stored = outcome.results[0]
