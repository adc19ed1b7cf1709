"""`kvorum member ...`: the calls to the leader, and the output for people and scripts."""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from kvorum import (
    DeadlineExceeded,
    KvorumError,
    MembershipChangeRefused,
    NoNodeReachable,
    OutcomeUnknown,
)
from kvorum._programs.admin.cluster import Survey
from kvorum._programs.cli_base import membership
from kvorumpb.v1 import cluster_pb2
from tests.support.command_line import AdminStub, Ran, kvorum
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import create_certificates

Member = cluster_pb2.Member
MEMBERS = [
    Member(name="n1", address="h1:1", kind=Member.VOTER, match_index=20, active=True),
    Member(name="n2", address="h2:1", kind=Member.OUTGOING, match_index=19, active=True),
    Member(name="n3", address="h3:1", kind=Member.LEARNER, joining=True, match_index=5),
]


class FakeAdmin(AdminStub):
    """Reports the members, records all calls, and answers or raises an error."""

    def __init__(self) -> None:
        self.outcomes: dict[str, Any] = {
            "h1:1": status("n1", cluster_pb2.LEADER),
            "h2:1": status("n2", cluster_pb2.FOLLOWER),
            "h3:1": NoNodeReachable("h3:1 does not answer", nodes=["h3:1"]),
        }
        self.asked: list[tuple[Any, ...]] = []
        self.refusal: KvorumError | None = None
        self.interrupted_early = False

    async def survey(self) -> Survey:
        return Survey.of(self.outcomes.items())

    async def add_member(self, address: str, **options: Any) -> str:
        self._ask("add", address, options)
        return "n4"

    async def promote_member(self, name: str, **options: Any) -> None:
        self._ask("promote", name, options)

    async def remove_member(self, name: str, report: Callable[[int], None], **options: Any) -> None:
        if name == "n9":
            report(7)
        self._ask("remove", name, options)

    async def wait_until_voter(self, name: str, report: Callable[[Member, int], None]) -> None:
        self._ask("wait", name, {})
        report(Member(name=name, address="h4:1", joining=True), 7)
        if self.interrupted_early:
            raise KeyboardInterrupt
        report(Member(name=name, address="h4:1", active=True), 3)

    def _ask(self, what: str, whom: str, options: dict[str, Any]) -> None:
        self.asked.append((what, whom, {k: v for k, v in options.items() if v and k != "timeout"}))
        if self.refusal is not None:
            raise self.refusal


def status(name: str, role: cluster_pb2.Role.ValueType) -> cluster_pb2.GetStatusResponse:
    return cluster_pb2.GetStatusResponse(
        name=name,
        cluster_id="c",
        role=role,
        term=3,
        leader="n1",
        last_index=20,
        commit_index=19,
        members=MEMBERS,
    )


@pytest.fixture
def admin(monkeypatch: pytest.MonkeyPatch) -> FakeAdmin:
    return FakeAdmin().install(monkeypatch)


def member(*arguments: str) -> Ran:
    return kvorum("member", *arguments, "--target", "kvorum://h1:1,h9")


def test_the_list_shows_the_members_as_the_leader_sees_them(admin: FakeAdmin) -> None:
    ran = member("list")
    assert [line.split() for line in ran.out.splitlines()] == [
        ["name", "address", "kind", "role", "match", "lag", "active"],
        ["n1", "h1:1", "voter", "leader", "20", "0", "yes"],
        ["n2", "h2:1", "leaving", "follower", "19", "1", "yes"],
        ["n3", "h3:1", "learner,", "joining", "unreachable", "5", "15", "no"],
    ]
    assert (ran.status, ran.err) == (0, "")
    assert admin.addresses == ("h1:1", "h9:7100")


def test_the_list_is_there_for_scripts(admin: FakeAdmin) -> None:
    listed = json.loads(member("list", "--json").out)
    assert (listed["cluster_id"], listed["leader"], listed["term"]) == ("c", "n1", 3)
    assert listed["members"][2] == {
        "name": "n3",
        "address": "h3:1",
        "kind": "learner",
        "joining": True,
        "role": None,
        "match_index": 5,
        "lag": 15,
        "active": False,
        "stalled": False,
    }


def test_without_a_leader_the_list_names_its_source(admin: FakeAdmin) -> None:
    admin.outcomes["h1:1"] = NoNodeReachable("h1:1 does not answer", nodes=["h1:1"])
    ran = member("list")
    assert ran.err == "no leader answers: these are the members according to n2\n"
    assert ran.out.splitlines()[2].split() == ["n2", "h2:1", "leaving", "follower"]
    assert json.loads(member("list", "--json").out)["members"][1]["lag"] is None


def test_the_list_fails_if_no_node_answers(admin: FakeAdmin) -> None:
    admin.outcomes = {"h1:1": NoNodeReachable("h1:1 does not answer", nodes=["h1:1"])}
    ran = member("list")
    assert (ran.status, ran.out, ran.err) == (1, "", "error: h1:1 does not answer\n")


def test_add_prints_how_to_start_the_node(admin: FakeAdmin) -> None:
    ran = member("add", "h4:1")
    assert admin.asked == [("add", "h4:1", {})]
    assert ran.out.splitlines() == [
        "n4 is a member. It becomes a voter automatically when it has caught up. Start it with",
        "",
        "  kvorum node n4 --data-dir ./n4 --listen h4:1 --join h1:1,h2:1,h3:1 --insecure on",
        "",
    ]


def test_add_passes_its_options_on(admin: FakeAdmin) -> None:
    ran = member("add", "h4:1", "--learner", "--force", "--name", "n4", "--json")
    assert admin.asked == [("add", "h4:1", {"learner": True, "force": True, "name": "n4"})]
    added = json.loads(ran.out)
    assert (added["name"], added["joining"]) == ("n4", False)
    assert added["start_command"][:3] == ["kvorum", "node", "n4"]


def test_add_can_wait(admin: FakeAdmin) -> None:
    ran = member("add", "h4:1", "--wait")
    assert admin.asked == [("add", "h4:1", {}), ("wait", "n4", {})]
    assert ran.out.splitlines()[-1] == "n4 is a voter"


def test_a_removal_that_ends_early_says_how_to_continue(admin: FakeAdmin) -> None:
    assert member("remove", "n9").err == "moving the replicas of n9 to other nodes\n"
    admin.refusal = MembershipChangeRefused("moves are paused")
    assert "n9 is still draining: repeat this command, or cancel" in member("remove", "n9").err


def test_a_removal_says_once_why_the_replicas_of_its_member_wait(
    admin: FakeAdmin, monkeypatch: pytest.MonkeyPatch
) -> None:
    groups = [
        SimpleNamespace(name=name, replicas=[SimpleNamespace(node=node)])
        for name, node in (("shop", "n3"), ("cache", "n1"))
    ]
    spare_bytes, is_done = [70, 80, 90], asyncio.Event()

    async def overview(_: str) -> SimpleNamespace:
        if not spare_bytes:
            is_done.set()
            raise NoNodeReachable("h1:1 does not answer")
        reason = f"n4 has room for only {spare_bytes.pop()} more bytes"
        moves = SimpleNamespace(groups=("cache", "shop"), reason=reason)
        return SimpleNamespace(namespaces=[SimpleNamespace(groups=groups)], waiting_moves=[moves])

    async def remove_member(*_: object, **__: object) -> None:
        await asyncio.wait_for(is_done.wait(), DEADLINE_SECONDS)

    monkeypatch.setattr(membership, "_LOOK_SECONDS", 0)
    vars(admin).update(overview=overview, remove_member=remove_member, find_leader=AsyncMock())
    assert member("remove", "n3").err == "moves of shop wait: n4 has room for only 90 more bytes\n"


@pytest.mark.parametrize(
    ("command", "said", "with_force"),
    [
        ("promote", "n3 is a voter\n", "n3 is a voter\n"),
        (
            "remove",
            "n3 was removed; you can delete its data directory\n",
            (
                "n3 was removed; keep its data directory until all namespaces have a leader and you"
                " have checked their data\n"
            ),
        ),
    ],
)
def test_promote_and_remove(admin: FakeAdmin, command: str, said: str, with_force: str) -> None:
    assert member(command, "n3").out == said
    assert member(command, "n3", "--force").out == with_force
    assert admin.asked == [(command, "n3", {}), (command, "n3", {"force": True})]


@pytest.mark.parametrize("endangers", ["true", "false"])
@pytest.mark.parametrize("command", [("add", "h4:1"), ("promote", "n3"), ("remove", "n3")])
def test_a_refusal_explains_the_consequences_of_force(
    admin: FakeAdmin, command: tuple[str, ...], endangers: str
) -> None:
    admin.refusal = MembershipChangeRefused("n2 is silent", endangers_quorum=endangers)
    ran = member(*command)
    assert (ran.status, ran.out) == (1, "")
    first, *hint = ran.err.splitlines()
    assert first == "error: n2 is silent"
    assert [line.partition(".")[0] for line in hint] == (
        ["With --force, the change starts anyway"] if endangers == "true" else []
    )


def test_an_interruption_does_not_stop_the_change(
    admin: FakeAdmin, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    async def interrupt_later(name: str, report: Callable[[cluster_pb2.Member, int], None]) -> None:
        report(Member(name=name, match_index=1), 7)
        raise KeyboardInterrupt

    monkeypatch.setattr(admin, "wait_until_voter", interrupt_later)
    ran = member("add", "h4:1", "--wait")
    assert ran.status == 130
    assert "n4 continues, and becomes a voter when it has caught up" in ran.err
    monkeypatch.setattr(admin, "remove_member", interrupt)
    ran = member("remove", "n3")
    assert (ran.status, ran.out) == (130, "")
    assert "a change that has started continues" in ran.err


def test_an_interrupted_wait_for_a_node_that_was_never_started_says_so(admin: FakeAdmin) -> None:
    admin.interrupted_early = True
    ran = member("add", "h4:1", "--wait")
    assert ran.status == 130
    assert ran.err == (
        "n4 is a member, waiting to be started: `kvorum member list` shows its state,"
        " `kvorum member remove n4` removes it\n"
    )


def test_a_member_that_was_never_started_is_not_called_unreachable(
    admin: FakeAdmin, monkeypatch: pytest.MonkeyPatch
) -> None:
    new = Member(name="n4", address="h4:1", kind=Member.LEARNER, joining=True)
    monkeypatch.setattr("tests._programs.cli.nodes.test_member.MEMBERS", [*MEMBERS, new])
    admin.outcomes["h1:1"] = status("n1", cluster_pb2.LEADER)
    admin.outcomes["h4:1"] = NoNodeReachable("h4:1 does not answer", nodes=["h4:1"])
    lines = member("list").out.splitlines()
    assert "waiting to be started" in lines[4]
    assert "unreachable" in lines[3]
    # A new leader also has no match index for a voter that is down.
    down = Member(name="n4", address="h4:1", kind=Member.VOTER)
    monkeypatch.setattr("tests._programs.cli.nodes.test_member.MEMBERS", [*MEMBERS, down])
    admin.outcomes["h1:1"] = status("n1", cluster_pb2.LEADER)
    assert "unreachable" in member("list").out.splitlines()[4]
    # A follower has no information about other members.
    admin.outcomes["h1:1"] = status("n1", cluster_pb2.FOLLOWER)
    assert "unreachable" in member("list").out.splitlines()[4]


def test_the_role_of_another_node_at_the_address_is_not_shown(
    admin: FakeAdmin,
) -> None:
    """The addresses in the target differ from the addresses of the members."""
    admin.outcomes = {
        "localhost:1": status("n1", cluster_pb2.LEADER),
        "h2:1": status("n9", cluster_pb2.CANDIDATE),
        "h3:1": status("n3", cluster_pb2.PRE_CANDIDATE),
    }
    roles = {
        row["name"]: row["role"] for row in json.loads(member("list", "--json").out)["members"]
    }
    assert roles == {"n1": "leader", "n2": None, "n3": "pre-candidate"}


def test_a_target_of_several_clusters_is_refused(admin: FakeAdmin) -> None:
    stranger = status("n1", cluster_pb2.LEADER)
    stranger.cluster_id = "d"
    admin.outcomes["h9:7100"] = stranger
    ran = member("list")
    assert (ran.status, ran.out) == (1, "")
    assert ran.err == (
        "error: the addresses belong to different clusters: h1:1 is n1 of c, h2:1 is n2 of c,"
        " h9:7100 is n1 of d\n"
    )


@pytest.mark.parametrize("command", [("add", "h4:1"), ("promote", "n3"), ("remove", "n3")])
@pytest.mark.parametrize(
    "doubt",
    [OutcomeUnknown("outcome unknown: lost"), DeadlineExceeded("lost", maybe_applied=True)],
)
def test_an_unknown_outcome_is_reported(
    admin: FakeAdmin, command: tuple[str, ...], doubt: KvorumError
) -> None:
    admin.refusal = doubt
    ran = member(*command)
    assert (ran.status, ran.out) == (1, "")
    assert ran.err == "error: outcome unknown: lost: see `kvorum member list`\n"


def test_only_a_cluster_has_members() -> None:
    ran = kvorum("member", "list", "--target", "memory:")
    assert (ran.status, ran.err) == (
        1,
        "error: memory: is not a cluster: give the addresses of its nodes, host:port,...\n",
    )


def test_a_new_address_without_a_name_is_explained(tmp_path: Path) -> None:
    ran = kvorum("member", "set-address", "--data-dir", str(tmp_path), "n1:h1:7100")
    assert ran.err == "error: 'n1:h1:7100' is not of the form NAME=HOST:PORT\n"


def test_a_new_member_of_a_secured_cluster_is_started_with_tls(
    admin: FakeAdmin, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = create_certificates(tmp_path).settings("root")
    for name, path in files.items():
        monkeypatch.setenv(f"KVORUM_{name.upper()}", path)
    monkeypatch.setenv("KVORUM_PEER_PORT", "7101")
    command = json.loads(member("add", "h4:1", "--json").out)["start_command"]
    tls = ["--tls-ca", "ca.crt", "--tls-cert", "n4.crt", "--tls-key", "n4.key"]
    assert command[-8:] == [*tls, "--peer-port", "7101"]

    admin.outcomes["h2:1"].security_warnings.append("everybody who can connect to n2 may read")
    assert "--peer-port 7101 --insecure on" in member("add", "h4:1").out
    assert "--insecure" not in member("add", "127.0.0.1:1").out
