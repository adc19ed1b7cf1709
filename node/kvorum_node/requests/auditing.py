"""Writes calls on data to the audit log, with their replies."""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from kvorum.errors import PermissionDenied
from kvorum_node.access.audit import Action, Audit
from kvorum_node.access.authorizer import Caller
from kvorum_node.requests.message import Emit
from kvorum_node.requests.translation import PendingWrite
from kvorum_node.requests.write_replies import observed
from kvorumpb.v1.command_pb2 import OperationError, TransactionResult
from kvorumpb.v1.kv_pb2 import Call, Reply


def audited(audit: Audit, calls: Iterable[Call], caller: Caller | None, emit: Emit) -> Emit:
    """Wrap `emit` so that each call is logged with its first reply."""
    # Do not keep the calls, which may have large values.
    asked: defaultdict[int, list[Action]] = defaultdict(list)
    for call in calls:  # a client can use an ID twice
        asked[call.id].append(audit.describe(call, caller))

    def log(reply: Reply) -> None:
        if asked[reply.id]:
            audit.data(asked[reply.id].pop(), reply)

    return observed(emit, log)


def audit_denials(
    audit: Audit, writes: Sequence[PendingWrite], results: Sequence[TransactionResult]
) -> None:
    """Log the writes that the state machine has denied, because of a key lease."""
    for write, result in zip(writes, results, strict=True):
        if write.action is not None and result.error.reason == OperationError.LEASE_DENIED:
            audit.refuse_applied(write.action, PermissionDenied(result.error.message))
