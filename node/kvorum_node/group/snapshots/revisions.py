"""Chooses the revision at which a restored or a recovered group continues.

The old group has assigned revisions that the copy lacks, and so has each earlier restore. The copy
knows nothing of them, so the new revision is the time in microseconds since 1970. No group writes a
million times a second, so all earlier revisions are lower.

Only one node reads its clock. The other members must receive its state as a snapshot.
"""

import logging
from time import time_ns
from typing import Final

from kvorum import limits
from kvorum.errors import InvalidArgument
from kvorum_node.machine import Machine

SKIPPED_REVISIONS: Final = 10**12
"""The step if the clock is wrong. At 50,000 writes a second, this number takes 231 days."""

_CREDIBLE_MICROSECONDS: Final = range(1_700 * 10**12, 8_000 * 10**12)
"""The years 2023 to 2223. Revisions stay below 2^53, up to which JavaScript's numbers are exact."""

logger = logging.getLogger("kvorum.node")


def skip_used_revisions(machine: Machine, *, steps: int = 1, first: int = 0) -> None:
    """Continue after all revisions that other copies may have used, without the earlier history.

    Args:
        steps: if the clock is wrong, the new revision is at least this many SKIPPED_REVISIONS.
        first: the operator's choice instead of the time; 0 if there is none. It does not apply to
            a group that has continued at the time before, so that the other groups can use it.

    Raises:
        InvalidArgument: the state has already used the revision `first`.
    """
    if first > machine.revision:
        machine.skip_revisions(first - machine.revision)
        return
    if first:
        reason = f"a namespace of the backup already has the revision {machine.revision}"
        if machine.revision <= limits.MAX_FIRST_REVISION:
            raise InvalidArgument(f"the first revision {first} is too low: {reason}")
        logger.warning("%s, so the first revision %d does not apply to it", reason, first)
    revision = time_ns() // 1000
    if revision not in _CREDIBLE_MICROSECONDS or revision <= machine.revision:
        revision = max(machine.revision + SKIPPED_REVISIONS, steps * SKIPPED_REVISIONS)
        logger.warning(
            "the clock is wrong, or was wrong at an earlier restore. Revisions and fencing tokens"
            " continue at %d, and another restore may already have used higher ones",
            revision,
        )
    machine.skip_revisions(revision - machine.revision)
