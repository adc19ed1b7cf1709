"""A follower gets a read index from its leader (dissertation, section 6.4)."""

from dataclasses import replace
from random import Random

from kvorum_node.raft.configuration import AddLearner
from kvorum_node.raft.messages import Heartbeat, ReadIndexRequest
from kvorum_node.raft.read_index import FollowerRequest, ReadState
from kvorum_node.raft.types import Index, NodeId
from tests.support.raft.raft_group import Host, as_leader, rounds_asked
from tests.support.raft.raft_messages import (
    append,
    heartbeat,
    heartbeat_reply,
    read_index_reply,
    read_index_request,
)

FROM_N2 = FollowerRequest(NodeId(2), 7)


def follower(log: str = "1@1", term: int = 1) -> Host:
    host = Host(log=log, term=term, randint=Random(0).randint)
    host.follow(2, term)
    return host


def asked(host: Host, request: int) -> ReadIndexRequest:
    host.raft.ask_leader(request)
    [message] = host.drain()
    assert isinstance(message, ReadIndexRequest)
    return message


def test_a_follower_and_the_leader_are_a_majority_of_three() -> None:
    host = Host()
    host.lead_established()
    assert host.ask(read_index_request(1, 7)) == []
    assert host.reads == [ReadState((FROM_N2,), Index(1))]
    assert not as_leader(host.raft).reads.has_lease(host.raft.clock, 100)

    host.raft.answer_follower(FROM_N2, 5_000)
    assert host.drain() == [read_index_reply(1, 7, 1, log_time_ms=5_000, sender=1, to=2)]


def test_a_request_is_repeated_only_if_the_leader_has_received_later_messages() -> None:
    host = follower()
    host.raft.set_clock(100)
    request = asked(host, 1)

    def is_repeated(*, clock: int, echo: int) -> bool:
        host.raft.set_clock(clock)
        return request in host.ask(replace(heartbeat(1), echo=echo))

    assert not is_repeated(clock=150, echo=100)
    assert not is_repeated(clock=160, echo=100)
    assert host.raft.heard_by_leader_at == 150
    assert is_repeated(clock=170, echo=150)
    assert not is_repeated(clock=180, echo=160)
    host.ask(read_index_reply(1, request.number, 1))
    assert not is_repeated(clock=300, echo=290)


def test_five_voters_need_a_round() -> None:
    host = Host(voters=5)
    host.lead_established()
    host.step(read_index_request(1, 7))
    assert rounds_asked(host) == [1]
    assert host.reads == []
    host.ask(*(heartbeat_reply(1, read_round=1, sender=sender) for sender in (2, 3)))
    assert host.reads == [ReadState((FROM_N2,), Index(1))]


def test_a_learner_needs_a_round() -> None:
    host = Host()
    host.lead_established()
    host.raft.change_members([AddLearner(NodeId(4), "n4:7100")])
    host.drain()
    said = host.ask(read_index_request(1, 7, sender=4))
    assert any(isinstance(message, Heartbeat) for message in said)
    assert host.reads == []


def test_a_new_leader_answers_only_after_its_first_commit() -> None:
    host = Host()
    host.lead()
    host.ask(read_index_request(1, 7))
    assert host.reads == []
    host.accept()
    host.drain()
    host.ask(heartbeat_reply(1, read_round=1))
    assert host.reads == [ReadState((FROM_N2,), Index(1))]


def test_only_the_first_reply_to_the_newest_request_counts() -> None:
    host = follower()
    old, new = asked(host, 1), asked(host, 2)
    host.ask(read_index_reply(1, old.number, 1))
    assert host.reads == []
    reply = read_index_reply(1, new.number, 1, log_time_ms=5_000)
    host.ask(reply, reply)
    assert host.reads == [ReadState((2,), Index(1), 5_000)]


def test_a_reply_to_the_process_before_a_restart_is_ignored() -> None:
    host = follower()
    old = asked(host, 1)
    host.crash()
    host.restart()
    host.follow(2, 1)
    asked(host, 1)
    host.ask(read_index_reply(1, old.number, 1))
    assert host.reads == []


def test_the_follower_commits_when_it_has_the_entry_of_the_leader() -> None:
    host = follower("1@1 2@1", term=2)
    host.ask(read_index_reply(2, asked(host, 1).number, 2))
    assert host.raft.log.committed == 0  # its entry 2@1 is not the leader's
    host.ask(append(2, "1@1", "2@2 3@2"))
    assert host.raft.log.committed == 2
