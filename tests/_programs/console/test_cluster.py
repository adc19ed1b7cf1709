"""The page "Cluster" and the banner, with answers of nodes that the tests define."""

import re
from typing import Any

import pytest

from kvorum import KV, NoNodeReachable, Unauthenticated
from kvorum._programs.admin.cluster import Status, Survey
from kvorum._programs.console import monitor as monitor_module
from kvorum._programs.console.monitor import Monitor
from kvorum._programs.console.pages.cluster import chart
from kvorumpb.v1.cluster_pb2 import FOLLOWER, LEADER, Activity, Alarm, Member
from tests.support.transfers import refused, sending
from tests.support.web.consoles import HTML, web_client

DEAD = NoNodeReachable("connection refused", nodes=["h:1"])


def status(name: str, role: int = FOLLOWER, **fields: Any) -> Status:
    return Status(name=name, role=role, **fields)


def monitor_of(*surveys: list[Status | Exception]) -> Monitor:
    monitor = Monitor(admin=None)
    for outcomes in surveys:
        monitor.note(Survey({f"h:{number}": one for number, one in enumerate(outcomes, 1)}))
    return monitor


async def test_the_page_shows_lag_versions_disk_alarms_and_warnings(memory: KV) -> None:
    leader = status(
        "n1",
        LEADER,
        version="0.2.0",
        last_index=5000,
        activity={},
        free_bytes=3 << 30,
        store_bytes=5 << 20,
        quota_bytes=4 << 20,
        alarms=[Alarm(kind=Alarm.QUOTA, node="n1", message="n1 has reached its quota")],
        security_warnings=[HTML],
        problems=[{"kind": "slow_disk", "node": "n1", "message": "the disk of n1 is slow"}],
        feature_level_obstacles=["n2 is too old"],
        members=[
            Member(name="n1", address="h:1", kind=Member.VOTER, match_index=5000),
            Member(name="n2", address="h:2", kind=Member.LEARNER, match_index=800, stalled=True),
            Member(name="n3", address="h:3", kind=Member.VOTER),
        ],
    )
    monitor = monitor_of([leader, status("n2", version="0.1.0"), DEAD])
    async with web_client(memory, monitor=monitor) as web:
        page = (await web.get("/")).text
    text = " ".join(re.sub(r"<[^>]*>", " ", page).split())
    for expected in (
        "n1 h:1 leader 0 5 MiB of 4 MiB 3 GiB 0s 0.2.0",
        "n2 h:2 follower learner 4,200",
        "n3 h:3 no answer",
        "Writes are refused. n1 has reached its quota",
        "n2 is stalled",
        "Slow disk: the disk of n1 is slow.",
        "n2 is too old",
        "Security: &lt;img",
        "2 of 3",
    ):
        assert expected in text


async def test_a_node_that_answers_only_the_console_is_cut_off(memory: KV) -> None:
    members = [Member(name=f"n{n}", address=f"h:{n}", active=n < 3) for n in (1, 2, 3)]
    monitor = monitor_of([status("n1", LEADER, members=members), status("n2"), status("n3")])
    async with web_client(memory, monitor=monitor) as web:
        page = (await web.get("/")).text
    assert (re.findall(r"(\w+) is cut off", page), "Degraded" in page) == (["n3"], True)


def test_the_banner_follows_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    led, leaderless = [status("n1", LEADER), status("n2")], [DEAD, status("n2")]
    assert monitor_of(led).banner is None
    assert monitor_of(led, leaderless).banner.title == "The cluster has no leader"
    assert monitor_of(led, [DEAD, DEAD]).banner.title == "No node answers"
    assert monitor_of([Unauthenticated("the token has expired")]).banner.detail.endswith("expired")
    assert monitor_of(led, leaderless, led).banner is None
    after_failover = monitor_of(led, leaderless, [DEAD, status("n2", LEADER)])
    assert after_failover.banner.detail.startswith("n2 has taken over from n1")
    monkeypatch.setattr(monitor_module, "FAILOVER_NOTICE_SECONDS", 0)
    assert after_failover.banner is None


def test_a_chart_has_a_round_scale_and_a_gap_for_an_outage() -> None:
    def counted(seconds: int, reads: int) -> list[Status | Exception]:
        return [status("n1", activity=Activity(uptime_ms=1000 * seconds, reads=reads))]

    monitor = monitor_of(
        counted(1, 0), counted(2, 100), counted(3, 250), [DEAD], counted(5, 300), counted(6, 350)
    )
    history = [(18.0 * number, reading) for number, (_, reading) in enumerate(monitor.history)]
    drawn = chart(history, lambda reading, kind: reading.nodes[0].rate(f"{kind}s"))
    assert (drawn.top, drawn.lines[0].latest) == (200, 50)
    assert drawn.lines[0].path == "M20.0 50.0h0L40.0 25.0M100.0 75.0h0"


async def test_the_page_shows_transfers_and_their_obstacles(memory: KV) -> None:
    leader = status("n1", LEADER, transfers=[sending("default")])
    other = status("n2", transfers=[refused(reason=HTML)])
    async with web_client(memory, monitor=monitor_of([leader, other])) as web:
        page = (await web.get("/")).text
    text = " ".join(re.sub(r"<[^>]*>", " ", page).split())
    assert "default n4 sending snapshot 2.5 GiB of 10 GiB 2m30s" in text
    assert f'<progress max="{10 << 30}" value="{2560 << 20}"' in page
    assert re.search(r"n4 cannot catch up in shop: .+\. Enlarge the disk\.", text)
    assert "State Degraded" in text
    assert HTML not in page
