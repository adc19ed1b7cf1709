"""When a disk counts as slow, and when it has recovered."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from kvorum_node.group.sync_timer import Measurement
from kvorum_node.health.diagnosis import Check, Diagnosis, is_slower
from kvorumpb.v1.namespace_pb2 import DiskReport

pytestmark = pytest.mark.slow

SECONDS = {".": 0.003, "o": 0.04, "x": 0.2, "X": 0.6}
MEASURED = {sign: Measurement(seconds, seconds) for sign, seconds in SECONDS.items()}
MEASURED["?"] = Measurement(0.01, 0.3)
FAST = MEASURED["."]


def probes(signs: str) -> list[Check]:
    """One check for each sign. "-" means that no sync ends."""
    return [Check(MEASURED.get(sign), is_waiting=sign == "-") for sign in signs]


def log(*durations: float) -> list[Check]:
    """One check with a fast probe and these syncs of the log."""
    return [Check(FAST, [Measurement(one, one) for one in durations], written_bytes=1000)]


def verdicts(own: Sequence[Check], peer: Sequence[Check]) -> str:
    """An "S" for each check after which the own disk is slow."""
    disk, other, found = Diagnosis(), Diagnosis(), ""
    for mine, theirs in zip(own, peer, strict=True):
        disk.add(mine, [other.report()])
        other.add(theirs, [])
        found += "S" if disk.report().is_slow else "."
    return found


@pytest.mark.parametrize(
    ("own", "peer", "expected"),
    [
        pytest.param("..xxxxxx", "........", "......SS", id="one slow disk"),
        pytest.param("..xxxxxx", "....X...", "......SS", id="one slow sync of the peer"),
        pytest.param("????????", "........", "........", id="a busy process"),
        pytest.param("xxxxxxxx", "????????", "........", id="a busy peer"),
        pytest.param("XXXX.XXXX.", "..........", "..........", id="short episodes"),
        pytest.param("oooooooo", "........", "........", id="slower but fast enough"),
        pytest.param("..XXXXXXXX", "....xxxxxx", "..........", id="all slow and late reports"),
        pytest.param("xxxxxxx....", "xxxxx......", "...........", id="all recover"),
        pytest.param("xxxxx" + "." * 14, "." * 19, "...." + "S" * 13 + "..", id="recovery"),
        pytest.param("xxxxx" + ".x" * 10, "." * 25, "...." + "S" * 21, id="no full recovery"),
        pytest.param("xxxxx" + "?" * 20, "." * 25, "...." + "S" * 21, id="no certain recovery"),
        pytest.param("..------..", "..........", "......SSSS", id="after a hang"),
        pytest.param("..------..", "....------", "..........", id="all hang"),
    ],
)
def test_a_disk_is_slow_only_if_a_peer_is_steadily_faster(
    own: str, peer: str, expected: str
) -> None:
    assert verdicts(probes(own), probes(peer)) == expected


HEALTHY = log(*[0.003] * 100)
STUTTER = probes("-") + log(1.8, *[0.003] * 50) + HEALTHY * 3
THROTTLED = log(0.2, 0.2)


@pytest.mark.parametrize(
    ("own", "peer", "is_slow"),
    [
        pytest.param(STUTTER, HEALTHY, True, id="stalls among many fast syncs"),
        pytest.param(STUTTER, log(*[0.02] * 50), True, id="stalls beside a busy disk"),
        pytest.param(probes("X...."), probes("."), True, id="stalls without writes"),
        pytest.param(THROTTLED, HEALTHY, True, id="only the log is slow"),
        pytest.param(STUTTER, HEALTHY * 3 + STUTTER, False, id="all stall at different times"),
        pytest.param(log(*[0.06] * 3), log(*[0.02] * 3), False, id="similar disks"),
        pytest.param(THROTTLED, probes("."), False, id="a peer without the load"),
        pytest.param(log(0.1, *[0.003] * 100), HEALTHY, False, id="a small share"),
        pytest.param(log(0.9) * 8 + HEALTHY * 70, HEALTHY, False, id="single episodes"),
        pytest.param(STUTTER[:2] * 4 + HEALTHY * 70, HEALTHY, False, id="one episode of stalls"),
        pytest.param(
            [replace(HEALTHY[0], log_syncs=[MEASURED["?"]] * 3)], HEALTHY, False, id="a CPU limit"
        ),
    ],
)
def test_repeated_stalls_make_a_disk_slow_if_a_peer_has_none(
    own: list[Check], peer: list[Check], is_slow: bool
) -> None:
    for before in range(30, 34):  # The stalls begin in each second of a period.
        idle = probes("." * before)
        found = verdicts(idle + (own * 200)[:200], idle + (peer * 200)[:200])
        assert found.endswith("S" * 180) if is_slow else "S" not in found


@pytest.mark.parametrize("every", [12, 20, 30, 50])
@pytest.mark.parametrize("seconds", [2, 6])
def test_a_disk_stays_slow_from_its_second_long_stall(seconds: int, every: int) -> None:
    stall = probes("-" * (seconds - 1)) + log(seconds) + HEALTHY * (every - seconds)
    for before in range(30, 34):
        own = HEALTHY * before + stall * 8
        assert "." not in verdicts(own, HEALTHY * len(own))[before + every + seconds + 3 :]


def test_stalls_are_not_compared_with_a_peer_that_is_old_or_has_just_started() -> None:
    disk, started = Diagnosis(), Diagnosis()
    for check in HEALTHY * 19:
        started.add(check, [])
    peers = [DiskReport(sync_seconds=0.003), started.report()]
    for check in STUTTER * 6:
        disk.add(check, peers)
    assert not disk.report().is_slow
    assert not any(is_slower(disk.report(), peer) for peer in peers)


@pytest.mark.parametrize("episode", ["xxxxx", "-----"])
def test_each_relapse_within_an_hour_prolongs_the_time_until_the_recovery(episode: str) -> None:
    own = (episode + "." * 700) * 8 + "." * 3600 + episode + "." * 30
    found = verdicts(probes(own), probes("." * len(own)))
    seconds = [round(len(slow), -1) for slow in found.split(".") if slow]
    assert seconds == [10, 80, 160, 320, 640, 640, 640, 640, 10]
