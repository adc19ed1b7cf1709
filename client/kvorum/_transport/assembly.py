"""Joins the parts of large changes for a watch.

A revision that arrives in parts is passed on as a whole. A watch that moves to another node
therefore always continues between two revisions.
"""

from kvorum._base.protocol.status import from_status
from kvorumpb.v1.watch_pb2 import Change, Changes, Progress, WatchUpdate


class Assembly:
    """Collects the updates of one watch on one stream."""

    def __init__(self) -> None:
        self._partial: Changes | None = None

    def add(self, update: WatchUpdate) -> Changes | Progress | int | None:
        """Add an update, and return what is complete with it.

        This is all changes of a revision, a progress report, or the revision after which the watch
        begins. None if the revision is not complete yet. Raises the error with which the watch has
        ended.
        """
        match update.WhichOneof("update"):
            case "begun":
                return update.begun.revision
            case "changes":
                return self._put_together(update.changes)
            case "progress":
                return update.progress
            case "ended":
                raise from_status(update.ended)
            case _:
                return None  # a newer node may send updates that this version does not know

    def _put_together(self, changes: Changes) -> Changes | None:
        whole = self._partial
        if whole is None:
            whole = changes
        else:
            for change in changes.changes:
                if change.continued:
                    _append(whole.changes[-1], change)
                else:
                    whole.changes.append(change)
        self._partial = whole if changes.partial else None
        return None if changes.partial else whole


def detached[M: (Changes, Progress)](part: M) -> M:
    """Return a copy, because the part keeps its whole message in memory."""
    own = type(part)()
    own.CopyFrom(part)
    return own


def _append(change: Change, rest: Change) -> None:
    if rest.HasField("record"):
        change.record.value += rest.record.value
    if rest.HasField("previous"):
        change.previous.value += rest.previous.value
