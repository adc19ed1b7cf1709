"""Operations on revisions for the clients of key_leases.py, and mutants for them."""

from random import Random
from typing import Final

from kvorum_node.machine import counting
from kvorum_node.watches.hub import WatchHub
from kvorum_node.watches.watch import Watch
from kvorumpb.v1.command_pb2 import Operation, PutOperation, Transaction
from kvorumpb.v1.watch_pb2 import Progress
from tools.sim.actors.calls import KEYS, RANGES, Seen


def draw(random: Random, value: bytes, seen: Seen) -> Transaction:
    """A compaction, or a list with a count or a revision, which can follow a put."""
    operation, revision = Operation(), max(1, seen.revision + random.choice((-6, -2, -1, 0, 3)))
    match random.randrange(8):
        case 0:
            operation.compact.revision = revision
            operation.compact.keep_changes = random.random() < 0.7
        case 1 if not seen.revision:
            operation.first_revision.SetInParent()
        case kind:
            listed = operation.list
            listed.range.CopyFrom(random.choice(RANGES))
            listed.limit, listed.count, listed.reverse = kind % 3, True, random.random() < 0.5
            listed.revision = random.choice((0, revision))
            if random.random() < 0.6:
                put = Operation(put=PutOperation(key=random.choice(KEYS), value=value))
                return Transaction(operations=[put, operation])
    return Transaction(operations=[operation])


def _report_at_once(hub: WatchHub, watch: Watch) -> Progress | None:
    if watch in hub._asking and watch.scanned <= hub._noted:
        del hub._asking[watch]
        return Progress(revision=hub._noted)
    return _progress(hub, watch)


_progress = WatchHub.progress


MUTANTS: Final = (
    (
        "count-the-newest-keys",
        "a count at a revision leaves out the changes after it",
        counting,
        "_events_after",
        lambda *_: iter(()),
    ),
    (
        "progress-before-the-changes",
        "a requested progress report follows the changes up to its revision",
        WatchHub,
        "progress",
        _report_at_once,
    ),
)
