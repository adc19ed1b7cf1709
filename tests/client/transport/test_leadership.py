"""Which node the client considers to be the leader."""

import logging

import pytest

from kvorum import KV
from kvorum._transport.cluster.leadership import LeaderView
from tests.support.client.fake_server import Nodes, silent
from tests.support.eventually import eventually_fails


def test_the_highest_term_wins() -> None:
    view = LeaderView()
    view.observe(3, "n1", "a1")
    view.observe(2, "n2", "a2")
    assert (view.term, view.leader, view.address) == (3, "n1", "a1")
    view.observe(4, "n3", "a3")
    assert (view.term, view.leader, view.address) == (4, "n3", "a3")


def test_a_term_without_a_leader_gets_one() -> None:
    view = LeaderView()
    view.observe(3, "", "")
    assert view.address == ""
    view.observe(3, "n1", "a1")
    assert view.address == "a1"


def test_a_node_that_knows_no_leader_changes_nothing() -> None:
    view = LeaderView()
    view.observe(3, "n1", "a1")
    view.observe(3, "", "")
    assert view.address == "a1"


def test_a_higher_term_without_a_leader_counts() -> None:
    view = LeaderView()
    view.observe(3, "n1", "a1")
    view.observe(4, "", "")
    assert (view.term, view.address) == (4, "")


def test_a_former_leader_is_ignored_for_the_same_term() -> None:
    view = LeaderView()
    view.observe(3, "n1", "a1")
    view.disclaim()
    view.observe(3, "n1", "a1")
    assert view.address == ""
    view.observe(4, "n1", "a1")
    assert view.address == "a1"


def test_it_can_be_read() -> None:
    view = LeaderView()
    assert str(view) == "no leader known at term 0"
    view.observe(3, "n1", "h1:7100")
    assert str(view) == "n1 (h1:7100) leads term 3"


async def test_a_late_message_of_the_candidate_does_not_hide_the_leader(
    nodes: Nodes, kv: KV, caplog: pytest.LogCaptureFixture
) -> None:
    """A follower can name the new leader before the earlier messages of this leader arrive."""
    n1, n2, n3 = nodes
    caplog.set_level(logging.INFO, "kvorum.client")
    await kv.get("a")
    n2.follow(None, term=1)
    n3.follow(n2, term=2)
    await n1.stop()
    await kv.get("a")
    assert f"calls go to {n2.address}" in caplog.text
    n2.script = n3.script = silent  # The error of a call names the known leader.
    n2.follow(None, term=2)
    await eventually_fails(lambda: kv.get("a", timeout=0.1), "no leader known at term 2")
    n2.lead(term=2)
    await eventually_fails(lambda: kv.get("a", timeout=0.1), f"n2 ({n2.address}) leads term 2")
