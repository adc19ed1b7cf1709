"""Simulated clients: they call nodes over the network, retry or give up, and report to the oracle.

Each client sends a few calls at a time, and continues when all of them have ended. It interprets
errors like the client library does (kvorum._base.protocol.status): either the call was refused, and
a retry is safe, or its outcome is unknown. If no answer arrives in time, the outcome of a write is
unknown.

Most writes have an origin, which contains the client ID and a number. The client retries such a
write with the same number if it was refused or if its outcome is unknown, at the same node or at
another one. It sometimes also retries a write that was answered. It acknowledges the number of a
write when it has an answer or gives up. A write without an origin is sent only once.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final

from kvorum._base.protocol.status import from_status
from kvorum.errors import (
    ClientForgotten,
    Compacted,
    FutureRevision,
    KvorumError,
    NotLeader,
    OperationFailed,
    ResultForgotten,
)
from kvorum_node.raft.types import NodeId, node_name
from kvorumpb.v1.command_pb2 import OperationError, Transaction, TransactionResult
from kvorumpb.v1.kv_pb2 import (
    Call,
    Consistency,
    DeleteRequest,
    GetRequest,
    ListRequest,
    Origin,
    PutRequest,
    RegisterClientRequest,
    Reply,
    TxnRequest,
)
from tools.sim.actors.calls import Repertoire, Seen
from tools.sim.actors.key_leases import LeaseRepertoire
from tools.sim.actors.streams import StreamRepertoire
from tools.sim.checks.oracle import Fits, Floor, Identity, Oracle, only_reads, same_result
from tools.sim.world.host import Host
from tools.sim.world.network import Network
from tools.sim.world.scheduler import MILLISECOND, Scheduler

PATIENCE_TICKS: Final = (3, 8, 20, 60)
MOST_ATTEMPTS: Final = 8

type _Write = PutRequest | DeleteRequest | TxnRequest
type _Read = GetRequest | ListRequest


@dataclass(slots=True, eq=False)
class Operated:
    """One operation as the client sees it. Times are in microseconds, and None while it is open."""

    client: int
    request: Call
    transaction: Transaction | None
    """The transaction in the log. None for a read, and for a registration."""
    called_us: int
    floor: Floor
    after: tuple[bytes, bytes] | None = None
    """For a further page of a list: the last position of the previous page."""
    attempts: int = 0
    is_echo: bool = False
    """Whether this is a retry of a write that was already answered."""
    returned_us: int | None = None
    reply: Reply | None = None
    """The answer to an executed call."""
    refused: bool = False
    """Whether the call has changed nothing."""
    in_doubt: bool = False
    """Whether a write can still take effect later, or a read was never answered."""
    was_in_doubt: bool = False
    """Whether the outcome of any attempt was unknown."""
    was_registered: bool = False
    """Whether the registration had been answered before the last attempt. Otherwise the store may
    refuse the write, even if the answer to the registration arrives before this refusal."""

    @property
    def origin(self) -> Origin | None:
        request = _write_request(self.request)
        return request.origin if request is not None and request.HasField("origin") else None

    @property
    def identity(self) -> Identity:
        assert self.transaction is not None
        origin = self.origin
        if origin is None:
            return self.transaction.SerializeToString()
        return (origin.client_id, origin.sequence)


@dataclass(slots=True)
class _Session:
    """Calls that were sent together. `open` contains the unanswered ones."""

    number: int
    target: NodeId
    think_us: int
    """The average pause of the client afterwards."""
    open: dict[int, Operated]


class _Window:
    """The numbers of the writes with one client ID."""

    def __init__(self, client_id: int) -> None:
        self.client_id = client_id
        self.is_known = False
        """Whether the registration of this client ID was answered."""
        self.sequence = 0
        self.acknowledged = 0
        self._settled: set[int] = set()

    def next_origin(self) -> Origin:
        self.sequence += 1
        return Origin(client_id=self.client_id, sequence=self.sequence)

    def settle(self, sequence: int) -> None:
        """The client does not wait for this answer any more."""
        self._settled.add(sequence)
        while self.acknowledged + 1 in self._settled:
            self.acknowledged += 1
            self._settled.discard(self.acknowledged)


class Client:
    def __init__(
        self,
        number: int,
        *,
        scheduler: Scheduler,
        network: Network,
        hosts: dict[NodeId, Host],
        oracle: Oracle,
        random: Random,
        think_us: int,
        tick_us: int,
        plain: bool,
        with_leases: bool,
        with_streams: bool = False,
        history: list[Operated],
        note: Callable[..., None],
    ) -> None:
        self.number = number
        self.counts: Counter[str] = Counter()
        self.think_us = think_us
        self.active = True
        self._scheduler = scheduler
        self._network = network
        self._hosts = hosts
        self._oracle = oracle
        self._random = random
        self._history = history
        self._note = note
        self._tick_us = tick_us
        self._repertoire = Repertoire(random, number, tick_us // MILLISECOND, plain=plain)
        if with_leases and not plain:
            tick_ms = tick_us // MILLISECOND
            self._repertoire = LeaseRepertoire(random, number, tick_ms)
        elif with_streams and not plain:
            self._repertoire = StreamRepertoire(random, number, tick_us // MILLISECOND, plain=False)
        self._target: NodeId | None = None
        self._session: _Session | None = None
        self._sessions = 0
        self._calls = 0
        self._seen = Seen({})
        self._again: list[Operated] = []
        """Operations to retry."""
        self._answered: Operated | None = None
        """An answered write that the client may retry."""
        self._page: tuple[ListRequest, tuple[bytes, bytes]] | None = None
        """The request for the next page of a list, and the last position of the previous page."""
        self._window = self._new_window()
        scheduler.after(random.randint(0, think_us), self._begin)

    # Sending calls.

    def _begin(self) -> None:
        random = self._random
        operations, self._again = self._again, []
        if self.active and (not operations or random.random() < 0.3):
            # Reads are usually sent alone. Otherwise they would wait for the answer of a write.
            reads = random.random() < 0.5
            count = 1 if reads else random.choice((1, 1, 2, 3))
            operations += [self._read() if reads else self._write() for _ in range(count)]
        if operations:
            self._send(operations)

    def _operation(self, request: Call, transaction: Transaction | None) -> Operated:
        return Operated(
            self.number, request, transaction, self._scheduler.now_us, self._oracle.floor()
        )

    def _read(self) -> Operated:
        self._calls += 1
        self._seen.oldest = self._oracle.model.oldest_revision
        after = None
        if self._page is not None and self._random.random() < 0.7:
            listed, after = self._page
            request = Call(id=self._calls, list=listed)
        else:
            request = self._repertoire.read(self._calls, self._seen)
        self._page = None
        done = self._operation(request, None)
        done.after = after
        self._history.append(done)
        return done

    def _write(self) -> Operated:
        random, window = self._random, self._window
        if self._answered is not None and random.random() < 0.1:
            echo, self._answered = self._answered, None
            return echo
        if not window.is_known and random.random() < 0.6:
            self._calls += 1
            asked = RegisterClientRequest(client_id=window.client_id)
            return self._operation(Call(id=self._calls, register_client=asked), None)
        if random.random() < 0.01:
            window = self._window = self._new_window()
        self._calls += 1
        request, transaction = self._repertoire.write(self._calls, self._seen)
        if only_reads(transaction):
            return self._operation(request, None)
        if random.random() < (0.85 if window.is_known else 0.1):
            written = _write_request(request)
            assert written is not None
            written.origin.CopyFrom(window.next_origin())
        done = self._operation(request, transaction)
        self._history.append(done)
        return done

    def _new_window(self) -> _Window:
        return _Window(self._random.getrandbits(64) | 1)

    def _send(self, operations: list[Operated]) -> None:
        self._sessions += 1
        random, target = self._random, self._target
        may_follow = all(_is_read(operation) for operation in operations)
        if target is None or target not in self._hosts or (may_follow and random.random() < 0.6):
            target = random.choice(sorted(self._hosts))
        calls = [self._call(operation) for operation in operations]
        session = _Session(
            self._sessions,
            target,
            self.think_us,
            {call.id: operation for call, operation in zip(calls, operations, strict=True)},
        )
        self._session = session
        self._note("client", self.number, "calls", node_name(target), sorted(session.open))
        host = self._hosts[target]
        link_back = (target, -self.number)

        def emit(replies: Iterable[Reply]) -> None:
            taken = list(replies)
            self._network.send(link_back, taken, lambda some: self._hears(session, some), once=True)

        ask = partial(host.asked, self._oracle.group, emit=emit)
        self._network.send((-self.number, target), calls, ask, once=True)
        patience = random.choice(PATIENCE_TICKS)
        self._scheduler.after(patience * self._tick_us, self._give_up, session)

    def _call(self, operated: Operated) -> Call:
        """Create the call for another attempt. Earlier attempts may still be on the network."""
        operated.attempts += 1
        call = Call()
        call.CopyFrom(operated.request)
        timeout_us = self._random.choice(PATIENCE_TICKS) * self._tick_us
        call.timeout_ms = timeout_us // MILLISECOND
        written = _write_request(call)
        if written is not None and written.HasField("origin"):
            window = self._window
            operated.was_registered = self._oracle.is_registered(written.origin.client_id)
            if not operated.is_echo and written.origin.client_id == window.client_id:
                written.origin.acknowledged = min(window.acknowledged, written.origin.sequence - 1)
        return call

    # Receiving answers.

    def _hears(self, session: _Session, replies: list[Reply]) -> None:
        if session is not self._session:
            return  # the client has already given up
        self._note("client", self.number, "hears", [(reply.id, _gist(reply)) for reply in replies])
        for reply in replies:
            operated = session.open.pop(reply.id, None)
            if operated is not None:
                self._settle(session, operated, reply)
        if not session.open:
            self._rest(session)

    def _settle(self, session: _Session, operated: Operated, reply: Reply) -> None:
        if not reply.HasField("error"):
            self.counts["answered"] += 1
            if not _is_read(operated):
                self._target = session.target
            self._judge(operated, reply)
            self._is_answered(operated, reply)
            return
        error = from_status(reply.error, write=operated.transaction is not None)
        self.counts[type(error).__name__] += 1
        match error:
            case OperationFailed() | Compacted() | FutureRevision() if (
                isinstance(error, OperationFailed) or operated.transaction is not None
            ):
                self._judge_failure(operated, error)
                operated.refused = True  # the error does not contain the revision
                self._is_answered(operated, None)
            case ClientForgotten() | ResultForgotten():
                self._is_forgotten(operated, error)
            case Compacted() | FutureRevision():
                revision = _revision_of(operated.request)
                if revision:  # for a page of a snapshot, only the token contains the revision
                    self._oracle.unreadable(revision, error, operated.floor)
                operated.refused = True
            case _:
                self._has_failed(session, operated, error)

    def _has_failed(self, session: _Session, operated: Operated, error: KvorumError) -> None:
        """This attempt was refused, or its outcome is unknown."""
        if error.maybe_applied:
            self._target = None
            operated.was_in_doubt = True
        else:
            leader = error.metadata.get("leader", "") if isinstance(error, NotLeader) else ""
            self._target = NodeId(int(leader[1:])) if leader else None
            if leader:
                session.think_us = 0  # retry at the leader without a pause
        self._try_again(operated)

    def _try_again(self, operated: Operated) -> None:
        """Retry the operation if this is safe, or give up."""
        if operated.origin is not None and operated.attempts < MOST_ATTEMPTS:
            if self._random.random() < 0.85:
                self.counts["sent again"] += 1
                self._again.append(operated)
                return
            self.counts["given up for good"] += 1
        if operated.request.HasField("register_client"):
            if operated.was_in_doubt:
                self._window = self._new_window()
            return
        operated.returned_us = self._scheduler.now_us
        if operated.is_echo:
            return
        if operated.transaction is None:
            operated.in_doubt, operated.returned_us = True, None
        elif operated.was_in_doubt:
            self._doubt(operated)
        else:
            operated.refused = True
            self._oracle.refused(operated.identity, operated.transaction)
        self._settle_number(operated)

    def _doubt(self, operated: Operated) -> None:
        operated.in_doubt, operated.returned_us = True, None
        self.counts["in doubt"] += 1

    def _settle_number(self, operated: Operated) -> None:
        origin = operated.origin
        if origin is not None and origin.client_id == self._window.client_id:
            self._window.settle(origin.sequence)

    def _is_answered(self, operated: Operated, reply: Reply | None) -> None:
        if operated.is_echo:
            self.counts["answered again"] += 1
            return
        operated.returned_us = self._scheduler.now_us
        operated.reply = reply
        self._settle_number(operated)
        origin = operated.origin
        if origin is not None and self._random.random() < 0.3:
            echo = self._operation(operated.request, operated.transaction)
            echo.floor, echo.is_echo = operated.floor, True
            self._answered = echo

    def _is_forgotten(self, operated: Operated, error: KvorumError) -> None:
        origin, window = operated.origin, self._window
        known = origin is not None and origin.client_id == window.client_id
        acknowledged = window.acknowledged if known and operated.is_echo else 0
        if operated.is_echo and not known:
            return  # the write has an earlier client ID
        if operated.was_registered or isinstance(error, ResultForgotten):
            self._oracle.forgotten(operated.identity, acknowledged, error.reason)
        if operated.is_echo:
            return
        if operated.was_in_doubt:
            self._doubt(operated)  # an earlier attempt can still arrive after the registration
        else:
            operated.refused = True
        if not window.is_known:
            self._window = self._new_window()

    # Checking answers.

    def _judge(self, operated: Operated, reply: Reply) -> None:
        request, seen = operated.request, self._seen
        is_stale = _is_stale(request)
        floor = None if is_stale else operated.floor
        match reply.WhichOneof("outcome"):
            case "get":
                self._oracle.read(request.get, reply.get, floor)
                if not is_stale and not request.get.revision:
                    found = reply.get.record.revision if reply.get.HasField("record") else 0
                    seen.revisions[request.get.key] = found
                    seen.revision = max(seen.revision, reply.get.revision)
            case "list":
                self._oracle.listed(request.list, reply.list, floor, operated.after)
                self._turn_page(request.list, reply)
            case "register_client":
                client_id = request.register_client.client_id
                self._oracle.registered(client_id)
                if client_id == self._window.client_id:
                    self._window.is_known = True
            case "txn" if operated.transaction is None:
                self._oracle.looked(request.txn.transaction, reply.txn.result, operated.floor)
            case _:
                self._judge_write(operated, _fits(reply))
                if any(one.rate_limit.allowed for one in reply.txn.result.results):
                    seen.limited_at_ms = reply.txn.result.log_time_ms

    def _judge_failure(self, operated: Operated, error: KvorumError) -> None:
        reason = OperationError.Reason.Value(error.reason)
        self._judge_write(operated, lambda result: result.error.reason == reason)

    def _judge_write(self, operated: Operated, fits: Fits) -> None:
        assert operated.transaction is not None
        self._oracle.written(operated.identity, operated.transaction, operated.floor, fits)

    def _turn_page(self, request: ListRequest, reply: Reply) -> None:
        token, records = reply.list.next_page_token, reply.list.records
        if token and records:
            page = ListRequest()
            page.CopyFrom(request)
            page.page_token = token
            values = reply.list.index_values
            self._page = page, (values[-1] if values else b"", records[-1].key)

    def _give_up(self, session: _Session) -> None:
        if session is self._session:
            self.counts["given up"] += 1
            if self._random.random() < 0.5:
                self._target = None
            for operated in session.open.values():
                operated.was_in_doubt = True
                self._try_again(operated)
            self._rest(session)

    def _rest(self, session: _Session) -> None:
        self._session = None
        self._scheduler.after(self._random.randint(0, 2 * session.think_us), self._begin)


def _write_request(call: Call) -> _Write | None:
    match call.WhichOneof("request"):
        case "put":
            return call.put
        case "delete":
            return call.delete
        case "txn":
            return call.txn
        case _:
            return None


def _is_read(operated: Operated) -> bool:
    """Whether a follower can answer."""
    return operated.transaction is None and not operated.request.HasField("register_client")


def _revision_of(call: Call) -> int:
    """The earlier revision that a read asks for, or 0."""
    listed = [operation.list.revision for operation in call.txn.transaction.operations]
    return max(call.get.revision, call.list.revision, *listed)


def _read_request(call: Call) -> _Read:
    return call.get if call.HasField("get") else call.list


def _is_stale(call: Call) -> bool:
    return _read_request(call).consistency == Consistency.STALE  # false for other calls


def _fits(reply: Reply) -> Fits:
    """A function that checks whether the result of a write can have led to this answer."""

    def fits(result: TransactionResult) -> bool:
        if result.HasField("error"):
            return False
        match reply.WhichOneof("outcome"):
            case "put":
                return result.revision == reply.put.revision
            case "delete":
                return (result.revision, result.results[0].delete.deleted) == (
                    reply.delete.revision,
                    reply.delete.deleted,
                )
            case _:
                return same_result(reply.txn.result, result)

    return fits


def _gist(reply: Reply) -> str:
    return reply.error.message if reply.HasField("error") else reply.WhichOneof("outcome") or ""
