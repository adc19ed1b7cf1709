"""Lets a job wait for space if a full store has refused one of its writes.

Rules:

- The refused attempt does not count, and the job is parked (layout.py). Other jobs go on, because
  they may need no space, or may even free some.
- A worker takes a parked job without the headroom. So the store itself decides when the job runs
  again, and waiting writes nothing.
- If the quota of another namespace or partition was the reason, the worker asks that one before
  it runs the job.
- The backoff doubles with each refusal. This limits the repetitions of a job that fills the store
  itself, or that writes to a store which its worker cannot ask.
"""

from typing import Final

from kvorum.errors import KvorumError, QuotaExceeded
from kvorum.kv import KV

_PROBE_SECONDS: Final = 1.0
_MAX_CAUSES: Final = 10
"""The causes of an exception can form a cycle."""


def refusal_in(error: BaseException | None, depth: int = _MAX_CAUSES) -> QuotaExceeded | None:
    """Find `QuotaExceeded`, also as the cause of an error, or in a group of exceptions."""
    if isinstance(error, QuotaExceeded):
        return error
    if error is None or not depth:
        return None
    causes = error.exceptions if isinstance(error, BaseExceptionGroup) else [error.__cause__]
    return next(filter(None, (refusal_in(cause, depth - 1) for cause in causes)), None)


async def refusal_of(kv: KV, namespace: str | None) -> QuotaExceeded | None:
    """Return the error of another namespace or partition if it is still full."""
    if namespace is None or namespace == kv.namespace_name:
        return None
    try:  # A lease needs space, and the permission to write any key is enough for it.
        await kv.namespace(namespace).leases.grant(_PROBE_SECONDS)
    except KvorumError as error:
        return refusal_in(error)
    return None
