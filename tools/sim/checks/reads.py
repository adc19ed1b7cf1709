"""Checks reads inside the node, and provokes the races of reads on followers.

The oracle knows only what clients were told. These rules use what the nodes know, so a violation
does not depend on a second client that happens to notice it:

- A read does not return, count or check a record that had expired by the clock of the leader when
  the read arrived, or whose lease had.
- A read returns no record that an earlier read has found expired, also after a failover.
- A node answers from a state with every entry that was committed when the read arrived.

Some followers get additional reads right after messages of their peers. The network repeats old
replies of the leader when they can do the most harm: just after a new request. For the same reason,
a late answer is created as soon as the state has a record that had expired when the read arrived.
All nodes get additional reads while a record is overdue (machine/overdue.py).
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvorum._base.protocol import namespaces
from kvorum._base.protocol.operations import is_read_only
from kvorum_node.group.group import Group
from kvorum_node.raft.messages import Message, ReadIndexReply, ReadIndexRequest
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, node_of
from kvorum_node.replica import Replica
from kvorum_node.requests.message import Answer, Emit
from kvorumpb.v1.kv_pb2 import Call, Consistency, ListRequest, Reply
from tools.sim.checks import expiry
from tools.sim.world.scheduler import SECOND

if TYPE_CHECKING:
    from tools.sim.world.host import Host
    from tools.sim.world.process import Process

PROBE_CHANCES: Final = (0.0, 0.0, 0.5)
"""The possible probabilities of an additional read after a message."""
OVERDUE_CHANCE: Final = 0.3
"""The same while a record is overdue."""
LATE_TICKS: Final = (0, 0, 10)
REPEAT_CHANCE: Final = 0.1
NAMED_CHANCE: Final = 0.3
"""The probability that calls name their group themselves, as unary calls do."""


class Reads:
    """The reads of one host, in all its processes."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._probe_chance = host.random.choice(PROBE_CHANCES)
        self._replies: defaultdict[GroupId, dict[int, ReadIndexReply]] = defaultdict(dict)
        """All replies that the host has received, by group and number."""
        self._late: dict[Callable[[], None], tuple[Group, int]] = {}
        """The functions that create late answers, with the replica and the time of each read."""

    def route(
        self,
        process: Process,
        group: GroupId,
        calls: list[Call],
        emit: Callable[[Iterable[Reply]], None],
        late_seconds: float = 0.0,
    ) -> None:
        """Pass calls to the router: on a stream of the group, or with its ID in each call.

        With `late_seconds`, the replies are created later, as for a client that reads slowly.
        """
        host = self._host

        def answer(answers: Iterable[Answer]) -> None:
            replies = list(_created(answers))
            if not process.dead:
                host.around.groups.answers(host, group, replies)
                emit(replies)

        replica = process.groups.get(group) if late_seconds else None
        asked_ms = 0 if replica is None else self._leader_time_ms(replica)

        def later(answers: Iterable[Answer]) -> None:
            create = partial(answer, answers)
            self._late[create] = replica, asked_ms
            process.loop.call_later(late_seconds, self._create_late, create)

        stream = group
        if group != DEFAULT_GROUP and host.random.random() < NAMED_CHANCE:
            stream = DEFAULT_GROUP
            for call in calls:
                request = getattr(call, call.WhichOneof("request") or "")
                request.namespace = namespaces.group_reference(group)
        process.node.router.dispatch(stream, calls, answer if replica is None else later)

    def check(self, process: Process, replica: Replica) -> None:
        """Check all calls that the replica gets, and its answers to reads."""
        host, group, dispatch = self._host, replica.group, replica.dispatcher.dispatch

        def checked(calls: Sequence[Call], emit: Emit, **options: Any) -> None:
            host.around.groups.serves(group)
            inspector = host.around.groups[group.id].inspector
            current = {call.id: call for call in calls if _is_of_now(call)}
            asked_ms, asked_us = self._leader_time_ms(group), host.around.scheduler.now_us
            committed = inspector.committed.last

            # The answer to a list with several slices is a Reply, and is not checked. A touch
            # between two slices may have changed the expiry times of its records.
            def create(pending: Callable[[], Reply | None]) -> Reply | None:
                reply = pending()
                if reply is None or reply.id not in current or process.dead:
                    return reply
                if reply.HasField("error"):
                    return reply
                if group.machine.applied < committed:
                    host.around.failed(
                        f"read index: {host} answers at {group.machine.applied}, but {committed}"
                        " was committed before the read arrived"
                    )
                self._check_expiry(group, current[reply.id], reply, asked_ms, asked_us)
                return reply

            def answer(answers: Iterable[Answer]) -> None:
                emit(one if isinstance(one, Reply) else partial(create, one) for one in answers)

            dispatch(calls, answer if current else emit, **options)

        vars(replica.dispatcher)["dispatch"] = checked

    def _check_expiry(
        self, group: Group, call: Call, reply: Reply, asked_ms: int, asked_us: int
    ) -> None:
        host, machine = self._host, group.machine
        on_time = host.around.groups[group.id].inspector.on_time
        if call.HasField("txn") and expiry.is_different_at(
            machine, call.txn.transaction, asked_ms - 1
        ):
            host.around.failed(
                f"on time: a transaction on {host} ignores an expiry before {asked_ms}"
            )
        for record in expiry.used_records(machine, call, reply):
            on_time.shows(host.node, record.key, record.revision, asked_us)
            on_time.reads(host.node, record.key, record.expire_time_ms, asked_ms)
            if record.lease and (lease := machine._tables.leases.load(record.lease)):
                on_time.reads(host.node, record.key, lease.expire_time_ms, asked_ms)
        if hidden := expiry.hidden_record(machine, call, reply):
            on_time.hides(host.node, hidden.key, hidden.revision, host.around.scheduler.now_us)

    def provoke(self, process: Process, group: GroupId, message: Message) -> None:
        """The process is about to get a message. Perhaps let a read follow."""
        host, receiver = self._host, process.groups.get(group)
        for create, (replica, asked_ms) in tuple(self._late.items()):
            is_open = replica is receiver and not replica.is_closed
            if is_open and replica.machine.has_expiring(asked_ms):
                self._create_late(create)
        if isinstance(message, ReadIndexReply):
            self._replies[group][message.number] = message
        elif receiver is None or receiver.is_closed:
            return
        elif self._should_read_overdue(receiver):
            probe = expiry.draw_reads(host.random)
            process.loop.call_soon(self.route, process, group, probe, lambda _: None)
        elif receiver.raft.can_ask_leader and host.random.random() < self._probe_chance:
            probe = [Call(id=1, list=ListRequest())]
            late_seconds = host.random.choice(LATE_TICKS) * host.around.tick_us / SECOND
            process.loop.call_soon(self.route, process, group, probe, lambda _: None, late_seconds)

    def repeat_for(self, group: GroupId, message: Message) -> ReadIndexReply | None:
        """Return an old reply that arrives just after the host has sent this message."""
        if not isinstance(message, ReadIndexRequest) or not (replies := self._replies[group]):
            return None
        if self._host.random.random() < REPEAT_CHANCE:
            return replies[next(reversed(replies))]
        return replies.get(message.number)

    def _should_read_overdue(self, group: Group) -> bool:
        """An overdue lease is rare, so it is always read."""
        machine, now_ms = group.machine, self._leader_time_ms(group)
        return machine.has_expiring(now_ms) and (
            machine._tables.leases.first_expiry_ms() <= now_ms
            or self._host.random.random() < OVERDUE_CHANCE
        )

    def _create_late(self, create: Callable[[], None]) -> None:
        if self._late.pop(create, None) is not None:
            create()

    def _leader_time_ms(self, group: Group) -> int:
        """The log time of the leader that a replica knows. 0 if there is none."""
        raft = group.raft
        host = None if raft.leader is None else self._host.around.hosts.get(node_of(raft.leader))
        leader = None if host is None or host.process is None else host.process.groups.get(group.id)
        if leader is None or not leader.leads or leader.raft.term != raft.term:
            return 0
        reading = leader.clock.reading()
        return 0 if reading is None else reading.log_time_ms


def _created(answers: Iterable[Answer]) -> Iterator[Reply]:
    for answer in answers:
        if (reply := answer if isinstance(answer, Reply) else answer()) is not None:
            yield reply


def _is_of_now(call: Call) -> bool:
    """Whether the call is a read that must see all earlier writes."""
    match call.WhichOneof("request"):
        case "get":
            return call.get.consistency != Consistency.STALE and not call.get.revision
        case "list":
            is_past = call.list.revision or (call.list.snapshot and call.list.page_token)
            return call.list.consistency != Consistency.STALE and not is_past
        case "txn":
            return is_read_only(call.txn.transaction)
        case _:
            return False
