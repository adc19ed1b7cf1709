"""Dispatches calls: the ordinary path from a client to the state machine.

The session stream, the unary methods and the embedded store all use it. The calls of one dispatch
share a log entry for their writes and a read round for their reads. A refused call does not affect
the others. An embedded store also has shortcuts, for short reads (direct_reads.py) and for a write
that is alone (`Driver.commit_alone`). Their calls still pass `Dispatcher.admit`.

Calls are started in the order of their arrival, for one slice per iteration of the event loop
(pacing.py). A read that is not complete after a slice continues in long_reads.py. A bulk write may
wait in bulk.py.

This module makes no decisions about data: validation/ checks the requests, the state machine
executes them, and kvorum/_shared/status.py encodes errors.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from google.rpc.status_pb2 import Status

from kvorum import limits
from kvorum._shared.declined import DECLINED, Declined
from kvorum._shared.operations import level_of
from kvorum._shared.status import to_status
from kvorum.errors import (
    Compacted,
    DeadlineExceeded,
    KvorumError,
    PermissionDenied,
    ShuttingDown,
    TooStale,
    Unavailable,
)
from kvorum_node import validation
from kvorum_node.access.audit import Audit
from kvorum_node.access.authorizer import Caller, permissions_of
from kvorum_node.access.calls import require_call
from kvorum_node.access.permissions import EVERYTHING, Permissions
from kvorum_node.access.rules import Rules
from kvorum_node.group.group import Group
from kvorum_node.group.read_queue import Read
from kvorum_node.group.submissions import Write
from kvorum_node.machine.commands import KEY_LEASES_FORMAT
from kvorum_node.machine.levels import KEY_LEASES
from kvorum_node.machine.overdue import NeedsLogTime
from kvorum_node.machine.steps import Steps, advance, always
from kvorum_node.pacing import Pacer, begin_slice
from kvorum_node.requests.admission import Admission
from kvorum_node.requests.auditing import Answer, Emit, audit_denials, audited
from kvorum_node.requests.bulk import weight_of
from kvorum_node.requests.level_gate import LevelGate
from kvorum_node.requests.limiter_keys import LimiterKeys
from kvorum_node.requests.long_reads import LongReads, counts_by_index
from kvorum_node.requests.replies import (
    count_down_leases,
    deliver_replies,
    refusals,
    result_reply,
    too_many_reading_transactions,
)
from kvorum_node.requests.space import takes_space
from kvorum_node.requests.translation import (
    PendingRead,
    PendingWrite,
    add_command,
    changes_of,
    only_reads,
    restrict_leases,
    returns_records,
    validated_read,
)
from kvorum_node.stats import Stats, clock
from kvorum_node.storage.engine import is_damage
from kvorumpb.v1.command_pb2 import (
    CommandBatch,
    TransactionResult,
)
from kvorumpb.v1.kv_pb2 import (
    LEASE,
    STALE,
    Call,
    GetRequest,
    GetResponse,
    Reply,
    TxnRequest,
)


@dataclass(slots=True)
class _Message:
    """What the calls of one dispatch have in common."""

    began: float
    """When they arrived, by `stats.clock`."""
    arrived: float
    """The same time on the event loop's clock."""
    deadline: float
    """The latest deadline of all calls, on the event loop's clock."""
    emit: Emit
    allowed: Permissions = EVERYTHING
    """The permissions of the user that has made the calls."""
    caller: Caller | None = None
    rules: Rules | None = None
    """The access rules that `allowed` is based on."""
    answered_separately: int = 0
    """The number of reads that will be answered separately, since `_answers` last reset it."""
    arrived_ms: int = 0
    """The log time of the leader when it has first confirmed reads of this message."""

    def require_allowed(self, call: Call) -> None:
        """Check the permission for a read again if the access rules have changed."""
        if self.caller is not None and self.caller.rules is not self.rules:
            self.allowed = self.caller.allowed
            require_call(self.allowed, call)

    def require_same_rules(self) -> None:
        """Refuse writes if, during a pause, the rules have changed or this node was elected."""
        caller = self.caller
        if caller is not None and not (caller.rules is self.rules and caller.is_settled):
            raise Unavailable("the access rules may have changed during the call: retry")


class _StartAgain(Exception):
    """The newest revision, at which a list has started, was compacted before the list ended."""


class Dispatcher:
    """Serves the calls of clients for one group."""

    def __init__(
        self,
        group: Group,
        admission: Admission | None = None,
        stats: Stats | None = None,
        *,
        shortage: Callable[[], KvorumError | None] = lambda: None,
        audit: Audit | None = None,
        gate: LevelGate | None = None,
        on_damage: Callable[[KvorumError], bool] = lambda _: False,
    ) -> None:
        """Serve calls of a group.

        Args:
            admission: has the budget for the replies.
            shortage: returns the error for writes that need disk space; None if they are accepted.
            audit: logs denied calls. If the audit log includes data, it logs every call.
            gate: None allows calls of every feature level.
            on_damage: called if a read meets damaged data. True sends the client to another node.
        """
        self._group = group
        self._admission = admission or Admission()
        self._stats = (stats or Stats()).groups[group.id]
        self._shortage = shortage
        self._audit = audit
        self._gate = gate
        self._limiter_keys = LimiterKeys(group)
        self._on_damage = on_damage
        self._draining = False
        self._reading_transactions = 0
        self._long_reads = LongReads(self._admission)
        self._calls = Pacer()
        self.replies = Pacer()
        """Sessions share it while they create replies."""

    def drain(self) -> None:
        """Refuse new calls. Calls in progress continue."""
        self._draining = True
        self._admission.bulk.flush()

    async def close(self) -> None:
        """Refuse new calls, and end long reads with an error."""
        self._draining = True
        if self._gate is not None:
            await self._gate.close()
        await self._long_reads.close()
        while not self._calls.is_idle:  # noqa: ASYNC110 - each iteration makes progress
            await asyncio.sleep(0)
        self._admission.bulk.flush()

    def dispatch(
        self,
        calls: Iterable[Call],
        emit: Emit,
        *,
        known: bool = False,
        caller: Caller | None = None,
    ) -> None:
        """Start the calls. `emit` gets the answer of each call exactly once, at once or in parts.

        `emit` may create the replies of reads later, when it has room for them. Their records then
        need no memory before. Only a long read runs in its own task, and its reply is emitted when
        it is complete.

        Args:
            calls: as received from the client.
            emit: see above.
            known: the calls have no fields that this version does not know, so skip this check.
            caller: whose permissions are checked. None: everything is allowed.
        """
        self._calls.run(self._start(calls, emit, clock(), known=known, caller=caller))

    def _start(
        self, calls: Iterable[Call], emit: Emit, began: float, *, known: bool, caller: Caller | None
    ) -> Steps[None]:
        if caller is not None and not caller.is_settled:
            self._dispatch_later(tuple(calls), emit, known=known, caller=caller)
            return
        plain_emit = emit
        if self._audit is not None and self._audit.includes_data:
            calls = tuple(calls)
            emit = audited(self._audit, calls, caller, emit)
        refused: list[Reply] = []
        reads: list[PendingRead] = []
        writes: list[PendingWrite] = []
        commands = CommandBatch()
        shortage = self._shortage()
        allowed, rejection = permissions_of(caller)
        rules = None if caller is None else caller.rules
        timeouts_ms: set[int] = set()
        for call in calls:
            if timeouts_ms:  # not before the first call
                yield
            request = call.WhichOneof("request")
            timeouts_ms.add(call.timeout_ms)
            try:
                if not self.admit(call, request, shortage, allowed, rejection, known=known):
                    assert self._gate is not None  # noqa: S101 - only the gate holds calls back
                    self._gate.wait(call, partial(self._after_gate, call, plain_emit, emit, caller))
                elif only_reads(call, request):
                    reads.append(validated_read(call, request))
                elif request == "txn" and self._limiter_keys.holds_back(call.txn.transaction):
                    self._dispatch_later([call], plain_emit, known=True, caller=caller)
                else:
                    writes.append(self._add_write(call, request, commands, allowed, caller))
            except KvorumError as error:
                refused.append(Reply(id=call.id, error=self._refusal(call, caller, error)))
                stats = self._stats.reads if only_reads(call, request) else self._stats.writes
                stats.refuse(error.code)
        arrived = asyncio.get_running_loop().time()
        deadline = arrived + max(map(_timeout_seconds, timeouts_ms), default=0)
        if writes:
            message = _Message(began, arrived, deadline, emit, allowed, caller, rules)
            yield from self._write_in_parts(writes, commands, message)
        if reads:
            self._admission.bulk.note_single_call(arrived)
            message = _Message(began, arrived, deadline, emit, allowed, caller, rules)
            self._read_by_consistency(reads, message)
        if refused:
            emit(refused)

    def write_alone(
        self, call: Call, commit: Callable[[Group, CommandBatch], list[TransactionResult] | None]
    ) -> Reply | Declined:
        """Execute a write of an embedded store at once, with `Driver.commit_alone`.

        If this declines, `dispatch` executes or refuses the call.
        """
        request, commands = call.WhichOneof("request"), CommandBatch()
        if self._group.is_closed or only_reads(call, request):
            return DECLINED
        try:
            if not self.admit(call, request, self._shortage()):
                return DECLINED
            if request == "txn" and self._limiter_keys.holds_back(call.txn.transaction):
                return DECLINED
            write = self._add_write(call, request, commands, EVERYTHING, None)
        except KvorumError:
            return DECLINED
        self._reading_transactions -= write.reading  # No other call begins before it has ended.
        results = commit(self._group, commands)
        return (
            DECLINED
            if results is None
            else result_reply(0, request, results[0], self._stats.writes)
        )

    def _after_gate(
        self, call: Call, emit: Emit, refuse: Emit, caller: Caller | None, error: KvorumError | None
    ) -> None:
        """Continue with a call that has waited for the feature level."""
        if error is None:
            self.dispatch([call], emit, known=True, caller=caller)
        else:
            refuse(refusals([call.id], error))

    def _add_write(
        self,
        call: Call,
        request: str | None,
        commands: CommandBatch,
        allowed: Permissions,
        caller: Caller | None,
    ) -> PendingWrite:
        """Add the command of a write. If this raises KvorumError, nothing was added."""
        reading, changes, action = False, 1, None
        if request == "txn":
            transaction = call.txn.transaction
            reading, changes = returns_records(transaction), changes_of(transaction)
            if reading and self._refuses_reading_transactions():
                raise too_many_reading_transactions()
        add_command(call, request, commands)
        if request == "txn" and level_of(call.txn.transaction) >= KEY_LEASES:
            commands.format = KEY_LEASES_FORMAT
            if restrict_leases(commands.commands[-1], allowed) and self._audit is not None:
                action = self._audit.describe(call, caller)
        self._reading_transactions += reading
        write = PendingWrite(call.id, request, reading, changes, action)
        if request == "txn":
            write.weight = weight_of(call.txn.transaction)
            write.reservations = self._limiter_keys.choose(commands.commands[-1].transaction)
        return write

    def _refusal(self, call: Call, caller: Caller | None, error: KvorumError) -> Status:
        """Return the error for the reply. Logs the call if the caller lacks the permission."""
        if is_damage(error) and self._on_damage(error):
            error = self._send_to_leader(call, "the data of this node is damaged")
        if self._audit is not None:
            self._audit.refuse(call, caller, error)
        return to_status(error)

    def _dispatch_later(
        self, calls: Sequence[Call], emit: Emit, *, known: bool, caller: Caller | None
    ) -> None:
        """Start the calls once this new leader has the newest state, after a round trip."""
        deadline = asyncio.get_running_loop().time() + limits.MAX_CALL_TIMEOUT_MS / 1000
        try:
            settled = self._group.read(deadline=deadline)
        except KvorumError as error:
            emit(refusals([call.id for call in calls], error))
            return

        def begin(settled: Read) -> None:
            error = settled.exception()
            if error is None:
                self.dispatch(calls, emit, known=known, caller=caller)
            else:
                emit(refusals([call.id for call in calls], error))

        settled.add_done_callback(begin)

    def admit(
        self,
        call: Call,
        request: str | None,
        shortage: KvorumError | None = None,
        allowed: Permissions = EVERYTHING,
        rejection: KvorumError | None = None,
        *,
        known: bool = True,
    ) -> bool:
        """Raise an error unless this node can execute the call. False if it must wait at the gate.

        The fast paths of an embedded store call this too, so a new check belongs here. It must
        change nothing, because direct reads run in other threads.
        """
        if rejection is not None:
            raise rejection
        if self._draining:
            raise ShuttingDown("the node is shutting down")
        if not known:
            validation.validate_known(call, "the call")
        if not allowed.is_administrator:
            try:
                require_call(allowed, call)
            except PermissionDenied:
                if self._group.leads:
                    raise
                # The user may have new permissions that this follower does not know yet.
                raise self._send_to_leader(
                    call, "the leader knows the newest permissions"
                ) from None
        if shortage is not None and takes_space(call):
            raise shortage
        return request != "txn" or self._gate is None or not self._gate.holds_back(call)

    def _send_to_leader(self, call: Call, why: str) -> KvorumError:
        """The error that makes the client, or this node, ask the leader."""
        if STALE in (call.get.consistency, call.list.consistency):
            return TooStale(why)
        return self._group.not_leader()

    async def execute(self, calls: Sequence[Call], *, caller: Caller | None = None) -> list[Reply]:
        """Execute the calls and return their replies, in any order. Errors are in the replies."""
        replies: list[Reply] = []
        count = len(calls)
        done = asyncio.get_running_loop().create_future()

        def collect(some: Sequence[Reply]) -> None:
            replies.extend(some)
            if len(replies) == count and not done.done():
                done.set_result(None)

        self.dispatch(calls, partial(deliver_replies, self._calls, collect), caller=caller)
        del calls  # free their values, which the log has or will have
        if count:
            await done
        return replies

    def _refuses_reading_transactions(self) -> bool:
        """Whether to refuse transactions that return records.

        Unlike a read, such a transaction cannot run again when there is room for its reply.
        """
        too_many = self._reading_transactions >= limits.MAX_READING_TRANSACTIONS
        return too_many or self._admission.replies.is_exhausted

    def _write_in_parts(
        self, writes: list[PendingWrite], commands: CommandBatch, message: _Message
    ) -> Steps[None]:
        """Submit the writes in parts that each fit into one log entry."""
        if held := self._admission.bulk.select(writes, message.arrived):
            for position in held:
                write, own = writes[position], _part(commands, slice(position, position + 1))
                self._admission.bulk.add(write.weight, partial(self._write, [write], own, message))
            for position in reversed(held):
                del writes[position], commands.commands[position]
            if not writes:
                return
        first = changes = 0
        for position, write in enumerate(writes):
            changes += write.changes
            if changes > limits.MAX_BATCH_CHANGES and position > first:
                some = _part(commands, slice(first, position))
                self._write(writes[first:position], some, message)
                first, changes = position, write.changes
                yield
        rest = _part(commands, slice(first, None)) if first else commands
        self._write(writes[first:], rest, message)

    def _write(
        self, writes: list[PendingWrite], commands: CommandBatch, message: _Message
    ) -> Write | None:
        """Submit the writes. Returns their future, unless they were refused or divided."""
        data = commands.SerializeToString()
        if len(data) > limits.MAX_TRANSACTION_BYTES and len(writes) > 1:
            # An entry must fit into one message to a peer.
            half = len(writes) // 2
            for part in (slice(half), slice(half, None)):
                self._write(writes[part], _part(commands, part), message)
            return None
        reading = sum(write.reading for write in writes)
        changes = sum(write.changes for write in writes)
        try:
            message.require_same_rules()
            future = self._group.submit(
                data, len(writes), deadline=message.deadline, changes=changes
            )
        except KvorumError as error:
            self._reading_transactions -= reading
            self._stats.writes.refuse(error.code, len(writes))
            message.emit(refusals([write.call for write in writes], error))
            return None

        def answer(future: asyncio.Future[list[TransactionResult]]) -> None:
            self._reading_transactions -= reading
            stats, error = self._stats.writes, future.exception()
            stats.seconds.observe(clock() - message.began, len(writes))
            if error is None:
                if self._audit is not None and not message.allowed.is_administrator:
                    audit_denials(self._audit, writes, future.result())
                message.emit(
                    [
                        result_reply(write.call, write.request, result, stats, message.allowed)
                        for write, result in zip(writes, future.result(), strict=True)
                    ]
                )
            else:
                message.emit(refusals([write.call for write in writes], error, stats))

        future.add_done_callback(answer)
        return future

    def _read_by_consistency(self, reads: list[PendingRead], message: _Message) -> None:
        linearizable: list[PendingRead] = []
        lease: list[PendingRead] = []
        stale: list[PendingRead] = []
        for read in reads:
            if read.consistency not in (LEASE, STALE):
                linearizable.append(read)
            elif self._is_stale(read):
                stale.append(read)
            else:
                lease.append(read)
        if linearizable:
            self._read(linearizable, message, self._group.read_on_any_node)
        if lease:
            self._read(lease, message, partial(self._group.read_on_any_node, lease=True))
        if stale:
            message.emit(self._answers(stale, message, self._stale_reply))

    def _is_stale(self, read: PendingRead) -> bool:
        # A leader cannot measure its staleness, so it must confirm that it still leads.
        return read.consistency == STALE and not (read.max_staleness_ms and self._group.leads)

    def _read(self, reads: list[PendingRead], message: _Message, wait: Callable[..., Read]) -> None:
        """Answer the reads after `wait`, which is a method of the group."""
        stats = self._stats.reads
        try:
            future = wait(deadline=message.deadline)
        except KvorumError as error:
            stats.refuse(error.code, len(reads))
            message.emit(refusals([read.call.id for read in reads], error))
            return

        def answer(future: Read) -> None:
            error = future.exception()
            if error is None:
                message.arrived_ms = message.arrived_ms or future.result()
                message.emit(self._answers(reads, message, self._current_reply))
            else:
                stats.seconds.observe(clock() - message.began, len(reads))
                message.emit(refusals([read.call.id for read in reads], error, stats))

        if future.done():
            answer(future)
        else:
            future.add_done_callback(answer)

    def _answers(
        self,
        reads: list[PendingRead],
        message: _Message,
        make: Callable[[PendingRead, _Message], Reply | None],
    ) -> Iterator[Answer]:
        """Functions that create the replies to reads. Call each one before taking the next one."""
        for read in reads:
            yield partial(make, read, message)
        count, message.answered_separately = len(reads) - message.answered_separately, 0
        self._stats.reads.seconds.observe(clock() - message.began, count)

    def _current_reply(self, read: PendingRead, message: _Message) -> Reply | None:
        """Like `_read_reply`, but never with a record that had expired when the read arrived.

        The reply may be created long after the group has answered, so only this moment decides
        whether the read needs a newer log time. A replica that was closed since refuses the read.
        """
        if not self._group.is_closed:
            try:
                return self._read_reply(read, message, message.arrived_ms)
            except NeedsLogTime:
                pass
        message.answered_separately += 1
        self._wait_for_time(read, message)
        return None

    def _wait_for_time(self, read: PendingRead, message: _Message) -> None:
        read.waits_for_time += 1
        self._read([read], message, partial(self._group.advance_time, attempt=read.waits_for_time))

    def _stale_reply(self, read: PendingRead, message: _Message) -> Reply | None:
        try:
            self._group.require_fresh(read.max_staleness_ms)
        except KvorumError as error:
            self._stats.reads.errors[error.code] += 1
            return Reply(id=read.call.id, error=to_status(error))
        return self._read_reply(read, message)

    def _read_reply(self, read: PendingRead, message: _Message, at_ms: int = 0) -> Reply | None:
        """The reply; None for a long read, whose reply is emitted later.

        Raises NeedsLogTime if the reply depends on something that is overdue at `at_ms`.
        """
        call, request, reply = read.call, read.request, Reply()
        reply.id = call.id
        try:
            message.require_allowed(call)
            if isinstance(request, GetRequest):
                self._get(request, reply.get, at_ms)
            elif isinstance(request, TxnRequest):
                return self._first_slice(self._transact(call, message, at_ms), read, message)
            else:
                return self._first_slice(self._list(call, message, at_ms), read, message)
        except KvorumError as error:
            self._stats.reads.errors[error.code] += 1
            reply.error.CopyFrom(self._refusal(call, message.caller, error))
        return reply

    def _get(self, request: GetRequest, response: GetResponse, at_ms: int) -> None:
        machine = self._group.machine
        revision = request.revision
        record = machine.get(
            request.key, revision=revision, include_deleted=request.include_deleted
        )
        response.revision = revision or machine.revision
        response.log_time_ms = machine.log_time_ms
        if record is not None:
            # No leader advances log time for the TTL of a version that was replaced.
            if machine.is_overdue(record, at_ms) and machine.has_expiring(at_ms):
                raise NeedsLogTime
            response.record.CopyFrom(record)
            if record.expire_time_ms:
                response.now_ms = self._group.now_ms()

    def _transact(self, call: Call, message: _Message, at_ms: int) -> Steps[Reply]:
        result = yield from self._group.machine.read_in_steps(call.txn.transaction, at_ms)
        now_ms = max(self._group.now_ms(), message.arrived_ms)
        count_down_leases(result, now_ms)
        reply = result_reply(call.id, "txn", result, self._stats.reads, message.allowed)
        if reply.HasField("txn"):
            reply.txn.now_ms = now_ms
        return reply

    def _list(self, call: Call, message: _Message, at_ms: int) -> Steps[Reply]:
        machine, reply = self._group.machine, Reply(id=call.id)
        if counts_by_index(call):
            self._long_reads.require_room_for_count()
        listing = machine.begin_list(
            call.list, reply.list, may_read=message.allowed.may_read, now_ms=at_ms
        )
        reply.list.now_ms = max(self._group.now_ms(), machine.log_time_ms, message.arrived_ms)
        try:
            while not listing.step():
                yield
        except Compacted:
            if listing.is_of_newest:
                raise _StartAgain from None
            raise
        return reply

    def _first_slice(
        self, steps: Steps[Reply], read: PendingRead, message: _Message
    ) -> Reply | None:
        """Start a read. None if it is long: its reply is emitted later."""
        long_reads, is_count = self._long_reads, counts_by_index(read.call)
        has_room = is_count or long_reads.has_room
        if read.is_long:
            self._require_wanted(read, message)
        if (has_room or not read.is_long) and (reply := _slice(steps, read)) is not None:
            return reply
        read.is_long = True
        message.answered_separately += 1
        if has_room:
            long_reads.start(self._finish(steps, read, message), is_count=is_count)
        else:
            steps.close()
            make = self._stale_reply if self._is_stale(read) else self._current_reply
            answers = self._answers([read], replace(message, answered_separately=0), make)
            long_reads.postpone(partial(message.emit, answers), deadline=_deadline(read, message))
        return None

    async def _finish(self, steps: Steps[Reply], read: PendingRead, message: _Message) -> None:
        """Complete a long read in slices, so that the node can do other work in between."""
        reply = None
        try:
            while reply is None:
                await self._long_reads.next_slice()
                self._require_wanted(read, message)
                reply = _slice(steps, read)
        except NeedsLogTime:
            self._wait_for_time(read, message)
            return
        except _StartAgain:
            self._read_by_consistency([read], message)
            return
        except KvorumError as error:
            self._stats.reads.errors[error.code] += 1
            reply = Reply(id=read.call.id, error=self._refusal(read.call, message.caller, error))
        finally:
            steps.close()
        self._stats.reads.seconds.observe(clock() - message.began)
        message.emit([reply])

    def _require_wanted(self, read: PendingRead, message: _Message) -> None:
        """Raise an error if a long read must not continue."""
        message.require_allowed(read.call)
        if self._long_reads.is_closed:
            raise ShuttingDown("the node stopped before the read was complete")
        if asyncio.get_running_loop().time() >= _deadline(read, message):
            raise DeadlineExceeded("the read was not complete in time")


def _part(commands: CommandBatch, part: slice) -> CommandBatch:
    return CommandBatch(format=commands.format, commands=commands.commands[part])


def _slice(steps: Steps[Reply], read: PendingRead) -> Reply | None:
    """Run one slice. That of a count by index is one step, so that it hardly delays others."""
    return advance(steps, always if counts_by_index(read.call) else begin_slice())


def _deadline(read: PendingRead, message: _Message) -> float:
    return message.arrived + _timeout_seconds(read.call.timeout_ms)


def _timeout_seconds(timeout_ms: int) -> float:
    """The timeout of a call. 0 and invalid values mean the maximum."""
    is_valid = 0 < timeout_ms < limits.MAX_CALL_TIMEOUT_MS
    return (timeout_ms if is_valid else limits.MAX_CALL_TIMEOUT_MS) / 1000
