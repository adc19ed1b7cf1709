"""Answers the checks of rate limits that change nothing: refusals, and checks without a cost.

They need no log entry, so a flood of refused requests does not reach the disks. If the applied
state of the leader says that a check changes nothing, the dispatcher waits for a read round and
asks again. The answer is then a linearizable read, at the current log time.

Rules:

- Only the state machine takes from a limit, so limits stay exact.
- A full store answers these checks too, so a client that has reached its limit stays refused.
- A retry of a check that was applied goes through the log, and gets its first result there.
- So does every transaction that does more, or whose result is an error.
"""

from kvorum import limits
from kvorum.errors import KvorumError
from kvorum_node import validation
from kvorum_node.group.group import Group
from kvorum_node.machine import Machine
from kvorum_node.machine.transactions.rate_limits import is_exhausted, take
from kvorum_node.requests.limiter_keys import applied_state
from kvorum_node.requests.translation import validate_transaction
from kvorumpb.v1.command_pb2 import Check, RateLimit, TransactionResult
from kvorumpb.v1.kv_pb2 import TxnRequest


def result_without_change(group: Group, request: TxnRequest) -> TransactionResult | None:
    """The result of the transaction on the applied state. None if it needs a log entry."""
    operations = request.transaction.operations
    if len(operations) != 1 or not operations[0].HasField("rate_limit") or not group.leads:
        return None
    asked = operations[0].rate_limit.limits
    if len(asked) > limits.MAX_RATE_LIMITS or group.is_closed:
        return None
    try:
        return _decide(group.machine, request, asked[:], group.now_ms())
    except KvorumError:
        return None


def _decide(
    machine: Machine, request: TxnRequest, asked: list[RateLimit], now_ms: int
) -> TransactionResult | None:
    states, is_refused, has_cost = [], False, False
    for limit in asked:
        if limit.reset or limit.HasField("adjustment"):
            return None
        state = applied_state(machine.tables, limit)
        states.append((limit, state))
        is_refused = is_refused or is_exhausted(limit, state, now_ms)
        has_cost = has_cost or limit.cost != 0
    if has_cost and (not is_refused or request.transaction.operations[0].rate_limit.required):
        return None
    validate_transaction(request)
    if request.HasField("origin"):
        validation.validate_origin(request.origin)
        if not machine.is_new_write(request.origin.client_id, request.origin.sequence):
            return None
    checks = request.transaction.checks
    if len(checks) > 1 or (checks and not _holds_at_any_time(machine, checks[0])):
        return None
    result = TransactionResult(succeeded=True, revision=machine.revision, log_time_ms=now_ms)
    decision = result.results.add().rate_limit
    decision.allowed = not is_refused
    decision.states.extend(take(limit, state, now_ms).untaken() for limit, state in states)
    return result


def _holds_at_any_time(machine: Machine, check: Check) -> bool:
    """Whether the check names the current revision of a record that cannot expire.

    kvorum.integrations.limits adds such a check to each rate limit.
    """
    record = machine.get(check.key) if check.key else None
    if record is None or record.expire_time_ms or record.lease:
        return False
    return check == Check(key=check.key, revision=record.revision)
