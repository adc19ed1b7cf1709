"""Transfers in `kvorum status`, and in the commands that wait for them."""

import asyncio
import json
from collections.abc import Callable
from typing import Any

import pytest

from kvorum import NoNodeReachable
from kvorum._programs.admin.cluster import Status, Survey
from kvorum._programs.cli_base import transfer_view
from kvorumpb.v1.cluster_pb2 import FOLLOWER, LEADER, Member
from tests.support.command_line import AdminStub, Ran, kvorum
from tests.support.transfers import refused, sending


class FakeAdmin(AdminStub):
    """Two nodes. A change of the members ends after a few surveys."""

    def __init__(self) -> None:
        self.leader = Status(name="n1", role=LEADER)
        self.follower = Status(name="n2", role=FOLLOWER)
        self._surveys = 0

    async def survey(self, **_: Any) -> Survey:
        self._surveys += 1
        if self._surveys == 2:
            raise NoNodeReachable("one survey fails", nodes=["h1:1"])
        return Survey({"h1:1": self.leader, "h2:1": self.follower})

    async def broken_paths(self, *_: Any, **__: Any) -> list[str]:
        return []

    async def add_member(self, *_: Any, **__: Any) -> str:
        return "n4"

    async def remove_member(self, *_: Any, **__: Any) -> None:
        while self._surveys < 6:  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.001)

    async def wait_until_voter(self, name: str, report: Callable[[Member, int], None]) -> None:
        report(Member(name=name, active=True), 3)
        await self.remove_member()


@pytest.fixture
def admin(monkeypatch: pytest.MonkeyPatch) -> FakeAdmin:
    monkeypatch.setattr(transfer_view, "LOOK_SECONDS", 0.001)
    return FakeAdmin().install(monkeypatch)


def run(command: str, **variables: str) -> Ran:
    ran = kvorum(*command.split(), "--target", "h1:1", env=variables)
    assert ran.status == 0, ran.err
    return ran


def test_the_status_has_the_transfers_of_all_leaders(admin: FakeAdmin) -> None:
    admin.leader.transfers.append(sending("default"))
    admin.follower.transfers.add(namespace="cache/3", member="n1", phase="reading", advancing=True)
    assert [line.split() for line in run("status").out.splitlines()[-3:]] == [
        ["transfer", "to", "phase", "done", "left"],
        ["cache/3", "n1", "checking", "snapshot"],
        ["default", "n4", "sending", "snapshot", "2.5", "GiB", "of", "10", "GiB", "2m30s"],
    ]


def test_unknown_figures_are_null_in_json(admin: FakeAdmin) -> None:
    admin.leader.transfers.extend([sending("default"), refused()])
    blocked, advancing = json.loads(run("status --json").out)["transfers"]
    assert advancing == {
        "namespace": "default",
        "member": "n4",
        "phase": "sending",
        "done_bytes": 2560 << 20,
        "total_bytes": 10 << 30,
        "remaining_seconds": 150,
        "advancing": True,
        "obstacle": None,
    }
    assert (blocked["total_bytes"], blocked["remaining_seconds"]) == (None, None)
    assert blocked["obstacle"]["cause"] == "cannot_store"


def test_the_status_explains_a_full_disk_once_and_as_text(admin: FakeAdmin) -> None:
    reason = "[red]\x1b[2J\nfull"
    admin.leader.transfers.extend(refused(f"cache/{n}", reason=reason) for n in range(64))
    admin.leader.members.add(name="n4", stalled=True)
    out = run("status").out
    assert out.splitlines()[-2:] == [
        "and 54 more transfers",
        r"n4 cannot catch up in cache/0 and 63 more: [red]\x1b[2J\nfull. Enlarge the disk",
    ]
    assert "is stalled" not in out


def test_a_member_can_be_stalled_without_a_transfer(admin: FakeAdmin) -> None:
    admin.leader.members.add(name="n4", stalled=True)
    out = run("status").out
    assert "n4 is stalled" in out
    assert "transfer" not in out


@pytest.mark.parametrize("command", ["member add h4:1 --wait", "member remove n3"])
@pytest.mark.parametrize("is_terminal", [True, False])
def test_only_a_terminal_gets_a_progress_bar(
    admin: FakeAdmin, command: str, is_terminal: bool
) -> None:
    admin.leader.transfers.extend([sending("default"), refused()])
    ran = run(command, **({"FORCE_COLOR": "1", "TERM": "xterm"} if is_terminal else {}))
    if is_terminal:
        assert all(part in ran.err for part in ("━", "2.5 GiB of 10 GiB", "2m30s"))
    else:
        assert ran.err == "n4 cannot catch up in shop: its disk is full. Enlarge the disk\n"
    assert "GiB" not in ran.out


def test_a_new_member_is_not_blamed_for_the_obstacle_of_another(admin: FakeAdmin) -> None:
    admin.leader.transfers.append(refused(member="n2"))
    assert run("member add h4:1 --wait").err == ""
