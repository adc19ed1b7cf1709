"""The writes of one group that wait for an answer: submissions, and the entries that contain them.

Group (group.py) moves them from stage to stage. This module defines them and resolves their
futures. A future that its caller has cancelled is left unchanged.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kvorum import limits
from kvorum.errors import KvorumError, Overloaded
from kvorum_node.raft.types import Term
from kvorumpb.v1.command_pb2 import TransactionResult

Write = asyncio.Future[list[TransactionResult]]


@dataclass(slots=True)
class Submission:
    """Commands that are submitted and answered together."""

    commands: bytes
    """A serialized CommandBatch without log time. Such batches can be concatenated."""

    count: int
    deadline: float
    future: Write
    changes: int
    """About how many records the commands can change."""

    @property
    def is_large(self) -> bool:
        return len(self.commands) > limits.MAX_BATCH_BYTES


@dataclass(slots=True)
class Proposal:
    """An entry that was proposed and is not yet applied, with its submissions."""

    term: Term
    submissions: list[Submission]
    large: bool


def cut_into_entries(queued: Sequence[Submission]) -> list[list[Submission]]:
    """Distribute the submissions among entries, within MAX_BATCH_BYTES and MAX_BATCH_CHANGES."""
    entries: list[list[Submission]] = []
    size, changes = limits.MAX_BATCH_BYTES, 0
    for submission in queued:
        changes += submission.changes
        if size >= limits.MAX_BATCH_BYTES or changes > limits.MAX_BATCH_CHANGES:
            entries.append([])
            size, changes = 0, submission.changes
        entries[-1].append(submission)
        size += len(submission.commands)
    return entries


def resolve(proposal: Proposal, results: list[TransactionResult]) -> None:
    start = 0
    for submission in proposal.submissions:
        end = start + submission.count
        if not submission.future.done():
            submission.future.set_result(results[start:end])
        start = end


def fail(submissions: Sequence[Submission], error: Callable[[], KvorumError]) -> None:
    for submission in submissions:
        if not submission.future.done():
            submission.future.set_exception(error())


def overloaded() -> Overloaded:
    return Overloaded(
        "the node has reached its limit for uncommitted writes: retry later",
        limit="MAX_UNCOMMITTED_BYTES",
        maximum=limits.MAX_UNCOMMITTED_BYTES,
    )
