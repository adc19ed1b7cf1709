"""Refuses transactions in which a forgotten field would delete, allow or keep too much.

Protocol Buffers do not transmit a field that is 0 or empty. A caller that means these values says
so in the metadata, which nodes of all versions accept.

Only the unary method `Txn` is checked, because generated clients call it. Libraries check their own
arguments, and send these values on sessions.
"""

from collections.abc import Mapping
from typing import Final

from kvorum.errors import InvalidArgument
from kvorumpb.v1.command_pb2 import Operation
from kvorumpb.v1.kv_pb2 import TxnRequest

ALLOW_UNSET: Final = "kvorum-allow-unset"


def validate_fields_are_set(request: TxnRequest, metadata: Mapping[str, str | bytes]) -> None:
    """Raises InvalidArgument, unless the caller allows unset fields."""
    if metadata.get(ALLOW_UNSET) == "true":
        return
    for branch in ("operations", "otherwise"):
        for position, operation in enumerate(getattr(request.transaction, branch)):
            if problem := _find_unset(operation):
                raise InvalidArgument(
                    f"{branch}[{position}] of the transaction {problem}: set the field, or send"
                    f" the metadata `{ALLOW_UNSET}: true` if you mean this"
                )


def _find_unset(operation: Operation) -> str | None:
    match operation.WhichOneof("operation"):
        case "delete_range" if not operation.delete_range.range.end:
            return "has no range.end, so it would delete up to the last key"
        case "delete_range" if not operation.delete_range.range.start:
            return "has no range.start, so it would delete from the first key on"
        case "rate_limit" if not all(
            one.cost or one.reset or one.HasField("adjustment")
            for one in operation.rate_limit.limits
        ):
            return "has a rate limit without a cost, which would allow everything"
        case "touch" if not operation.touch.ttl_ms:
            return "has no ttl_ms, so it would remove the expiry"
        case _:
            return None
