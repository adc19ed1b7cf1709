"""`kvorum compact`, and the output of `kvorum status` when there is no space."""

import json

import pytest

from kvorum import FutureRevision, KvorumError
from kvorum._programs.admin.cluster import Survey
from kvorumpb.v1 import cluster_pb2
from tests.support.command_line import AdminStub, kvorum

TARGET = {"KVORUM_TARGET": "kvorum://h1:1,h2:1"}
FULL = cluster_pb2.Alarm(kind=cluster_pb2.Alarm.QUOTA, node="n2", message="n2 is [full]")


class FakeAdmin(AdminStub):
    """Records the compactions, and reports two nodes. The second node is full."""

    oldest_revision = 0
    alarm = FULL
    error: KvorumError | None = None
    asked: list[int]

    def __init__(self) -> None:
        self.asked = []

    async def compact(self, revision: int, *, timeout: float, namespace: str) -> int:
        del timeout, namespace
        assert self.addresses == ("h1:1", "h2:1")
        self.asked.append(revision)
        if self.error is not None:
            raise self.error
        return max(revision, self.oldest_revision)

    async def broken_paths(self, *_: object, **__: object) -> list[str]:
        return []

    async def survey(self, *, timeout: float, namespace: str) -> Survey:
        assert not namespace
        del timeout
        assert self.addresses == ("h1:1", "h2:1")
        leader = cluster_pb2.GetStatusResponse(
            name="n1",
            role=cluster_pb2.LEADER,
            oldest_revision=7,
            store_bytes=12_345_678,
            quota_bytes=2_000_000_000,
            free_bytes=34_500_000_000,
            min_free_bytes=256_000_000,
            history_ms=89_500,
            alarms=[self.alarm],
        )
        follower = cluster_pb2.GetStatusResponse(name="n2", alarms=[self.alarm])
        return Survey.of([("h1:1", leader), ("h2:1", follower)])


@pytest.fixture
def admin(monkeypatch: pytest.MonkeyPatch) -> FakeAdmin:
    return FakeAdmin().install(monkeypatch)


def test_the_oldest_readable_revision_is_printed(admin: FakeAdmin) -> None:
    ran = kvorum("compact", "5", env=TARGET)
    assert (ran.status, ran.out) == (0, "revision 5 is now the oldest readable revision\n")
    admin.oldest_revision = 9
    ran = kvorum("compact", "5", env=TARGET)
    assert ran.out == "nothing to delete: revision 9 is the oldest readable revision\n"
    assert json.loads(kvorum("compact", "12", "--json", env=TARGET).out) == {"oldest_revision": 12}
    assert admin.asked == [5, 5, 12]


def test_an_impossible_revision_is_an_error(admin: FakeAdmin) -> None:
    for impossible in ("0", "-5", "x", str(2**63)):
        assert kvorum("compact", impossible, env=TARGET).status == 2
    admin.error = FutureRevision("revision 7 is not there yet; the newest is 3")
    ran = kvorum("compact", "7", env=TARGET)
    assert (ran.status, ran.err) == (1, "error: revision 7 is not there yet; the newest is 3\n")


def test_status_prints_each_alarm_once(admin: FakeAdmin) -> None:
    ran = kvorum("status", env=TARGET)
    assert ran.out.count("writes are refused: n2 is [full]. Delete data") == 1
    rows = json.loads(kvorum("status", "--json", env=TARGET).out)["nodes"]
    assert [row["alarms"] for row in rows] == [["n2 is [full]"]] * 2
    assert (rows[0]["store_bytes"], rows[0]["quota_bytes"]) == (12_345_678, 2_000_000_000)
    assert (rows[0]["free_bytes"], rows[0]["min_free_bytes"]) == (34_500_000_000, 256_000_000)
    assert rows[1]["free_bytes"] is None


def test_status_shows_how_far_back_the_history_goes(admin: FakeAdmin) -> None:
    assert kvorum("status", env=TARGET).out.count("the history goes back 1m30s\n") == 1
    rows = json.loads(kvorum("status", "--json", env=TARGET).out)["nodes"]
    assert [row["history_seconds"] for row in rows] == [89.5, None]


def test_status_says_that_a_majority_has_room(
    admin: FakeAdmin, monkeypatch: pytest.MonkeyPatch
) -> None:
    alarm = cluster_pb2.Alarm(kind=cluster_pb2.Alarm.LOW_SPACE, node="n2", message="n2 is full")
    alarm.by_other_files = alarm.majority_has_room = True
    monkeypatch.setattr(admin, "alarm", alarm)
    out = kvorum("status", env=TARGET).out
    assert "n2 has no room: n2 is full. Move the other files" in out
    assert "writes are refused" not in out


def test_status_shows_the_free_space(admin: FakeAdmin) -> None:
    lines = [" ".join(line.split()) for line in kvorum("status", env=TARGET).out.splitlines()]
    assert "n1 7 11.8 MiB 1.9 GiB 32.1 GiB none" in lines
    assert "n2 0 none quota" in lines  # n1 also reports the alarm, but it belongs to n2
