"""Lets patterns follow `kvorum.testing.advance`."""

from kvorum._transport.moved_time import MovedTime
from kvorum.kv import KV


def moved_time(kv: KV) -> MovedTime:
    """Return the time that a test has added to the store, with all its namespaces."""
    return kv._backend.connection.time  # noqa: SLF001 - only patterns need this
