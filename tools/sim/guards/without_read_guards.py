"""The guards of reads on followers, and their replacements for mutants.py."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from typing import Final

from kvorum_node.group.read_queue import ReadQueue
from kvorum_node.raft import follower_reads
from kvorum_node.raft.core import Raft
from kvorum_node.raft.follower import Follower
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.messages import ReadIndexReply, ReadIndexRequest
from kvorum_node.raft.read_index import FollowerRequest

_stage: Final = ReadQueue.stage
_on_request: Final = follower_reads.on_request
_on_reply: Final = follower_reads.on_reply
_answer: Final = follower_reads.answer


def _join_the_sent_request(reads: ReadQueue) -> None:
    if reads._raft.can_ask_leader and reads._requested:
        next(iter(reads._requested.values())).extend(reads.queued)
        reads.queued = []
    _stage(reads)


def _accept_any_reply(raft: Raft, role: Follower, message: ReadIndexReply) -> None:
    _on_reply(raft, role, replace(message, number=role.reads.number))


def _count_from_the_start(raft: Raft) -> int:
    numbers: Iterator[int] = vars(raft).setdefault("numbers", count(1))
    return next(numbers)


def _skip_the_index(raft: Raft, role: Follower, message: ReadIndexReply) -> None:
    _on_reply(raft, role, replace(message, index=raft.log.committed))


def _commit_without_comparing(raft: Raft, role: Follower) -> None:
    raft.log.commit_to(min(role.reads.committed, raft.log.last_index))


def _answer_before_the_first_commit(raft: Raft, role: Leader, message: ReadIndexRequest) -> None:
    established, role.established = role.established, True
    _on_request(raft, role, message)
    role.established = established


def _answer_in_the_core(raft: Raft, role: Leader, message: ReadIndexRequest) -> None:
    """Bypass the queue of the leader, which adds the time of the read."""
    before = len(raft.reads)
    _on_request(raft, role, message)
    if raft.reads[before:]:
        del raft.reads[before:]
        _answer(raft, FollowerRequest(message.sender, message.number), 0)


def _answer_without_the_time(raft: Raft, request: FollowerRequest, log_time_ms: int) -> None:
    del log_time_ms
    _answer(raft, request, 0)


def _always(*_: object) -> bool:
    return True


GUARDS: Final = (
    (
        "join-the-sent-request",
        "a read on a follower needs a request that is sent after it has arrived",
        ReadQueue,
        "stage",
        _join_the_sent_request,
    ),
    (
        "accept-any-read-index",
        "a follower accepts only the reply to its newest request",
        follower_reads,
        "on_reply",
        _accept_any_reply,
    ),
    (
        "count-requests-from-the-start",
        "the requests of a restarted follower have new numbers",
        follower_reads,
        "_draw_number",
        _count_from_the_start,
    ),
    (
        "skip-the-read-index",
        "a follower answers when it has applied the index of the leader",
        follower_reads,
        "on_reply",
        _skip_the_index,
    ),
    (
        "commit-any-entry-at-the-index",
        "a read index commits only the entry of the leader",
        follower_reads,
        "commit",
        _commit_without_comparing,
    ),
    (
        "any-follower-is-a-majority",
        "the leader skips the read round only if it forms a quorum with the follower",
        follower_reads,
        "is_quorum",
        _always,
    ),
    (
        "read-index-of-a-new-leader",
        "a leader names a read index only after it has committed an entry of its term",
        follower_reads,
        "on_request",
        _answer_before_the_first_commit,
    ),
    (
        "read-index-before-the-time",
        "the clock of the leader decides about expiry for the reads of followers",
        follower_reads,
        "on_request",
        _answer_in_the_core,
    ),
    (
        "read-index-without-the-time",
        "a follower checks the entries that it applies late against the time of the leader",
        follower_reads,
        "answer",
        _answer_without_the_time,
    ),
)
