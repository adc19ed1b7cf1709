"""Creates logs, positions and messages for tests of the Raft core.

Positions are written as `index@term`, and a log as a list of them: "1@1 2@1 3@2". By default,
messages are sent from n2 to n1, because most tests have one real member, n1.
"""

from collections.abc import Iterable, Sequence

from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.log import RaftLog
from kvorum_node.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from kvorum_node.raft.types import (
    Entry,
    EntryKind,
    Index,
    NodeId,
    Position,
    Term,
)


def position(text: str) -> Position:
    """Convert `3@2` to the position with index 3 and term 2."""
    index, term = text.split("@")
    return Position(Index(int(index)), Term(int(term)))


def entries(text: str, *, data: bytes = b"") -> tuple[Entry, ...]:
    """Convert `1@1 2@1 3@2` to entries at these positions."""
    kind = EntryKind.COMMANDS if data else EntryKind.NOOP
    return tuple(
        Entry(where.index, where.term, kind, data) for where in map(position, text.split())
    )


def of_terms(*terms: int) -> tuple[Entry, ...]:
    """A log from index 1 whose entries have these terms, like the logs in figures of the paper."""
    return tuple(Entry(Index(at), Term(term)) for at, term in enumerate(terms, start=1))


def written(log: Iterable[Entry]) -> str:
    """Convert entries to text: `1@1 2@1 3@2`."""
    return " ".join(map(str, log))


def whole(log: RaftLog) -> str:
    """The complete log of a member as text, including entries that are not on disk yet."""
    return written(log.entries(log.first_index, 1 << 30))


# Messages, by default from n2 to n1.


def request_vote(
    term: int,
    last: str = "0@0",
    *,
    sender: int = 2,
    to: int = 1,
    pre: bool = False,
    transfer: bool = False,
) -> RequestVote:
    return RequestVote(
        sender=NodeId(sender),
        recipient=NodeId(to),
        term=Term(term),
        last=position(last),
        pre=pre,
        transfer=transfer,
    )


def vote(
    term: int, *, granted: bool = True, pre: bool = False, sender: int = 2, to: int = 1
) -> RequestVoteReply:
    return RequestVoteReply(
        sender=NodeId(sender), recipient=NodeId(to), term=Term(term), granted=granted, pre=pre
    )


def append(
    term: int,
    previous: str = "0@0",
    log: str | Sequence[Entry] = (),
    *,
    commit: int = 0,
    sender: int = 2,
    to: int = 1,
) -> AppendEntries:
    return AppendEntries(
        sender=NodeId(sender),
        recipient=NodeId(to),
        term=Term(term),
        previous=position(previous),
        entries=entries(log) if isinstance(log, str) else tuple(log),
        commit=Index(commit),
    )


def accepted(term: int, index: int, *, sender: int = 2, to: int = 1) -> AppendEntriesReply:
    return AppendEntriesReply(
        sender=NodeId(sender), recipient=NodeId(to), term=Term(term), index=Index(index)
    )


def rejected(
    term: int, index: int, hint: str, *, sender: int = 2, to: int = 1
) -> AppendEntriesReply:
    return AppendEntriesReply(
        sender=NodeId(sender),
        recipient=NodeId(to),
        term=Term(term),
        index=Index(index),
        hint=position(hint),
    )


def heartbeat(
    term: int, *, commit: int = 0, read_round: int = 0, sender: int = 2, to: int = 1
) -> Heartbeat:
    return Heartbeat(
        sender=NodeId(sender),
        recipient=NodeId(to),
        term=Term(term),
        commit=Index(commit),
        read_round=read_round,
    )


def heartbeat_reply(
    term: int, *, read_round: int = 0, applied: int | None = None, sender: int = 2, to: int = 1
) -> HeartbeatReply:
    return HeartbeatReply(
        sender=NodeId(sender),
        recipient=NodeId(to),
        term=Term(term),
        read_round=read_round,
        applied=None if applied is None else Index(applied),
    )


def read_index_request(term: int, number: int, *, sender: int = 2, to: int = 1) -> ReadIndexRequest:
    return ReadIndexRequest(
        sender=NodeId(sender), recipient=NodeId(to), term=Term(term), number=number
    )


def read_index_reply(
    term: int, number: int, index: int, *, log_time_ms: int = 0, sender: int = 2, to: int = 1
) -> ReadIndexReply:
    return ReadIndexReply(
        sender=NodeId(sender),
        recipient=NodeId(to),
        term=Term(term),
        number=number,
        index=Index(index),
        log_time_ms=log_time_ms,
    )


def timeout_now(term: int, *, sender: int = 2, to: int = 1) -> TimeoutNow:
    return TimeoutNow(sender=NodeId(sender), recipient=NodeId(to), term=Term(term))


def install_snapshot(
    term: int,
    last: str,
    configuration: Configuration | None = None,
    *,
    sender: int = 2,
    to: int = 1,
) -> InstallSnapshot:
    """The message that the host of the recipient creates. By default, n1, n2 and n3 are voters."""
    voters = Configuration.of({NodeId(node): "" for node in (1, 2, 3)})
    return InstallSnapshot(
        sender=NodeId(sender),
        recipient=NodeId(to),
        term=Term(term),
        last=position(last),
        configuration=configuration or voters,
    )


def appends_to(node: int, said: list[Message]) -> list[str]:
    """The appends to a member: the preceding position, and the entries."""
    return [
        f"{message.previous} | {written(message.entries)}".rstrip()
        for message in said
        if isinstance(message, AppendEntries) and message.recipient == node
    ]
