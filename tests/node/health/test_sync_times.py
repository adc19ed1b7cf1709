"""When a disk counts as slow, and when it has recovered."""

import math

import pytest

from kvorum_node.health.sync_times import Measurement, SyncTimes

SECONDS = {".": 0.003, "o": 0.04, "x": 0.2, "X": 0.6}
MEASURED = {sign: Measurement(seconds, seconds) for sign, seconds in SECONDS.items()}
MEASURED["?"] = Measurement(0.01, 0.3)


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
    ],
)
def test_a_disk_is_slow_only_if_a_peer_is_steadily_faster(
    own: str, peer: str, expected: str
) -> None:
    times, other, found = SyncTimes(), SyncTimes(), ""
    for mine, theirs in zip(own, peer, strict=True):
        times.add(MEASURED[mine], fastest_peer=other.seconds or math.inf)
        other.add(MEASURED[theirs], fastest_peer=math.inf)
        found += "S" if times.is_slow else "."
    assert found == expected
