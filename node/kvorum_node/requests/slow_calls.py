"""Describes slow calls. observability/slow_log.py writes them to the log."""

from typing import Final

from kvorum._base.protocol.namespaces import DEFAULT
from kvorum_node.access.authorizer import Caller, client_name
from kvorum_node.group.group import Group
from kvorum_node.requests.subjects import Subject, subjects_of_call, subjects_of_transaction
from kvorum_node.stats import Slowest
from kvorum_node.validation import shown
from kvorumpb.v1.command_pb2 import CommandBatch
from kvorumpb.v1.kv_pb2 import Call

SLOW_SECONDS: Final = 0.25
"""A longer call, or a longer stall of the event loop, is logged."""


def first_write(commands: CommandBatch) -> Subject:
    return next(subjects_of_transaction(commands.commands[0].transaction), Subject("write", b""))


class SlowCalls:
    """The slow calls of one group. The `count` calls of a batch share their duration."""

    def __init__(self, group: Group, slowest: Slowest) -> None:
        self._group = group
        self._slowest = slowest

    def add_reads(self, seconds: float, count: int, first: Call, caller: Caller | None) -> None:
        if self._slowest.add(seconds, count):
            subject = next(subjects_of_call(first), Subject("read", b""))
            self._describe(subject, count, client_name(caller, first.source))

    def add_writes(
        self, seconds: float, count: int, first: Subject | bytes, caller: Caller | None, source: str
    ) -> None:
        """`first` can be a serialized CommandBatch. `source` is the field of the first call."""
        if self._slowest.add(seconds, count):
            if isinstance(first, bytes):
                first = first_write(CommandBatch.FromString(first))
            self._describe(first, count, client_name(caller, source))

    def _describe(self, subject: Subject, count: int, client: str) -> None:
        keys = shown(subject.prefix) if subject.keys else "without keys"
        batch = f", the first of a batch of {count:,}" if count > 1 else ""
        namespace = self._group.logger.namespace or DEFAULT
        self._slowest.details = f"{subject.operation} {keys} in {namespace} from {client}{batch}"
