"""Chooses the partition of a queue, a flag or a lock whose keys are foreign (docs/namespaces.md).

Rules of this module: a command changes such keys only if --namespace names their partition. It adds
such keys only with --foreign, because they make the lists of the whole namespace fail.
"""

from collections.abc import Sequence

from kvorum import KV
from kvorum._programs.cli_base import console
from kvorum.errors import InvalidArgument
from kvorum.patterns.pattern_search import Place, is_foreign


def choose_partition(found: Sequence[Place], what: str, *, only_reads: bool) -> Place:
    """Return the only place, for a command that reads. Otherwise the user has to choose."""
    if only_reads and len(found) == 1:
        console.hint(f"{what} is in the partition {found[0].partition}")
        return found[0]
    options = " or ".join(f"--namespace {place.partition}" for place in found)
    where = "a partition that its name does not select" if len(found) == 1 else "several partitions"
    raise InvalidArgument(f"{what} is in {where}: give {options}")


async def require_own_keys(kv: KV, kind: str, name: str) -> None:
    """Raise `InvalidArgument` if the pattern would add foreign keys to the store."""
    if await is_foreign(kv, name):
        raise InvalidArgument(
            f"the {kind} {name!r:.80} would have foreign keys in {kv.namespace_name}, which"
            " programs that use the whole namespace do not find: give --foreign if your programs"
            " use this partition by itself"
        )
