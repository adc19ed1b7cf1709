"""Converts Raft messages and snapshots to and from protobuf. Only this module knows both.

Rules: this module makes no decisions, and a message is unchanged after both conversions.
InstallSnapshot has no protobuf form, because the recipient creates it when it has received the
stream. Content that the core or the log could not process is refused with NotUnderstood.
"""

from typing import TypedDict, assert_never

from google.protobuf.message import DecodeError

from kvorum_node.group.snapshots.stream import Chunk, Header, Incomplete, Reading
from kvorum_node.raft import messages as raft
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import Entry, EntryKind, GroupId, Index, NodeId, Position, Term
from kvorumpb.v1 import raft_pb2 as pb


class NotUnderstood(Exception):
    """The content comes from another version of kvorum. The message describes it."""


class _Envelope(TypedDict):
    """The fields that all messages have."""

    sender: NodeId
    recipient: NodeId
    term: Term


def encode(
    group: GroupId, message: raft.Message, into: pb.RaftMessage | None = None
) -> pb.RaftMessage:
    """Convert a message to protobuf.

    `into` may be an empty message to fill, which avoids a copy of the entries.
    """
    wire = pb.RaftMessage() if into is None else into
    wire.group, wire.term = group, message.term
    wire.sender, wire.recipient = message.sender, message.recipient
    match message:  # the most frequent ones first
        case raft.Heartbeat():
            heartbeat = wire.heartbeat
            heartbeat.commit = message.commit
            heartbeat.read_round = message.read_round
            heartbeat.committed = message.committed
            heartbeat.echo = message.echo
            heartbeat.is_quiet = message.is_quiet
        case raft.HeartbeatReply():
            _encode_heartbeat_reply(message, wire.heartbeat_reply)
        case raft.AppendEntries():
            append = wire.append_entries
            append.previous_index = message.previous.index
            append.previous_term = message.previous.term
            append.commit = message.commit
            for entry in message.entries:
                append.entries.add(
                    term=entry.term, kind=pb.LogEntry.Kind.ValueType(entry.kind), data=entry.data
                )
        case raft.AppendEntriesReply(index=index, hint=hint):
            wire.append_entries_reply.index = index
            if hint is not None:
                wire.append_entries_reply.rejected = True
                wire.append_entries_reply.hint_index = hint.index
                wire.append_entries_reply.hint_term = hint.term
        case raft.RequestVote(last=last, pre=pre, transfer=transfer):
            wire.request_vote.last_index = last.index
            wire.request_vote.last_term = last.term
            wire.request_vote.pre = pre
            wire.request_vote.transfer = transfer
        case raft.RequestVoteReply(granted=granted, pre=pre):
            wire.request_vote_reply.granted = granted
            wire.request_vote_reply.pre = pre
        case raft.ReadIndexRequest(number=number):
            wire.read_index_request.number = number
        case raft.ReadIndexReply(number=number, index=index, log_time_ms=log_time_ms):
            wire.read_index_reply.number = number
            wire.read_index_reply.index = index
            wire.read_index_reply.log_time_ms = log_time_ms
        case raft.TimeoutNow():
            wire.timeout_now.SetInParent()
        case _:
            raise AssertionError(f"no wire form for {message}")
    return wire


def _encode_heartbeat_reply(message: raft.HeartbeatReply, into: pb.HeartbeatReply) -> None:
    into.read_round = message.read_round
    into.clock = message.clock
    into.accepts_batches = message.accepts_batches
    into.has_watches = message.has_watches
    if message.applied is not None:
        into.applied = message.applied


def decode(wire: pb.RaftMessage) -> raft.Message | None:
    """The message; None if this version does not know its type.

    Raises:
        NotUnderstood: it contains an entry that this version cannot process.
    """
    envelope: _Envelope = {
        "sender": NodeId(wire.sender),
        "recipient": NodeId(wire.recipient),
        "term": Term(wire.term),
    }
    body = wire.WhichOneof("body")
    match body:
        case "request_vote":
            vote = wire.request_vote
            last = Position(Index(vote.last_index), Term(vote.last_term))
            return raft.RequestVote(**envelope, last=last, pre=vote.pre, transfer=vote.transfer)
        case "request_vote_reply":
            answer = wire.request_vote_reply
            return raft.RequestVoteReply(**envelope, granted=answer.granted, pre=answer.pre)
        case "append_entries":
            append = wire.append_entries
            numbered = enumerate(append.entries, append.previous_index + 1)
            return raft.AppendEntries(
                **envelope,
                previous=Position(Index(append.previous_index), Term(append.previous_term)),
                entries=tuple(_decode_entry(Index(index), entry) for index, entry in numbered),
                commit=Index(append.commit),
            )
        case "append_entries_reply":
            reply = wire.append_entries_reply
            hint = Position(Index(reply.hint_index), Term(reply.hint_term))
            return raft.AppendEntriesReply(
                **envelope, index=Index(reply.index), hint=hint if reply.rejected else None
            )
        case "heartbeat":
            heartbeat = wire.heartbeat
            return raft.Heartbeat(
                **envelope,
                commit=Index(heartbeat.commit),
                read_round=heartbeat.read_round,
                committed=Index(heartbeat.committed),
                echo=heartbeat.echo,
                is_quiet=heartbeat.is_quiet,
            )
        case "heartbeat_reply":
            beat = wire.heartbeat_reply
            return raft.HeartbeatReply(
                **envelope,
                read_round=beat.read_round,
                clock=beat.clock,
                accepts_batches=beat.accepts_batches,
                has_watches=beat.has_watches,
                applied=Index(beat.applied) if beat.HasField("applied") else None,
            )
        case "read_index_request":
            return raft.ReadIndexRequest(**envelope, number=wire.read_index_request.number)
        case "read_index_reply":
            read = wire.read_index_reply
            return raft.ReadIndexReply(
                **envelope,
                number=read.number,
                index=Index(read.index),
                log_time_ms=read.log_time_ms,
            )
        case "timeout_now":
            return raft.TimeoutNow(**envelope)
        case None:
            return None
        case _:
            assert_never(body)


def _decode_entry(index: Index, wire: pb.LogEntry) -> Entry:
    position = Position(index, Term(wire.term))
    try:
        kind = EntryKind(wire.kind)
    except ValueError as error:
        raise NotUnderstood(f"entry {position} is of the unknown kind {wire.kind}") from error
    if kind is EntryKind.CONFIGURATION:
        _decode_configuration(wire.data, f"entry {position} is")
    return Entry(index, position.term, kind, wire.data)


def _decode_configuration(data: bytes, subject: str) -> Configuration:
    try:
        return Configuration.decode(data)
    except DecodeError as error:
        raise NotUnderstood(f"{subject} no configuration that this version can read") from error


def encode_header(header: Header, hello: pb.PeerHello) -> pb.SnapshotMessage:
    return pb.SnapshotMessage(
        header=pb.SnapshotHeader(
            hello=hello,
            group=header.group,
            term=header.term,
            last_index=header.last.index,
            last_term=header.last.term,
            configuration=header.configuration.encode(),
            files_bytes=header.files_bytes,
            sender=header.sender,
            recipient=header.recipient,
            transfer=header.transfer,
            continues=header.continues,
        )
    )


def decode_header(wire: pb.SnapshotHeader) -> Header:
    """Raises NotUnderstood if this version cannot read the configuration."""
    last = Position(Index(wire.last_index), Term(wire.last_term))
    return Header(
        group=GroupId(wire.group),
        sender=NodeId(wire.sender or wire.hello.sender),
        recipient=NodeId(wire.recipient or wire.hello.recipient),
        term=Term(wire.term),
        last=last,
        configuration=_decode_configuration(wire.configuration, f"the snapshot at {last} has"),
        files_bytes=wire.files_bytes,
        transfer=wire.transfer,
        continues=wire.continues,
    )


def encode_chunk(chunk: Chunk) -> pb.SnapshotMessage:
    message = pb.SnapshotMessage()
    into = message.chunk  # a separate message would be copied, which costs several times as much
    into.data, into.checksum, into.last = chunk.data, chunk.checksum, chunk.last
    return message


def decode_chunk(wire: pb.SnapshotChunk) -> Chunk:
    return Chunk(wire.data, wire.checksum, last=wire.last)


def encode_answer(answer: Index | Incomplete) -> pb.InstallSnapshotResponse:
    if not isinstance(answer, Incomplete):
        return pb.InstallSnapshotResponse(index=answer)
    wire = pb.InstallSnapshotResponse(offset=answer.offset)
    if (reading := answer.reading) is not None:
        wire.reading.CopyFrom(pb.SnapshotReading(steps=reading.steps))
    return wire


def decode_answer(wire: pb.InstallSnapshotResponse) -> Index | Incomplete:
    if not wire.HasField("offset"):
        return Index(wire.index)
    reading = Reading(wire.reading.steps) if wire.HasField("reading") else None
    return Incomplete(wire.offset, reading)
