"""The chaos tests notice a near cache that returns old results."""

import asyncio
from pathlib import Path

import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.eventually import DEADLINE_SECONDS
from tools.chaos import near_cache
from tools.chaos.near_cache import NearRead, look_into_near_reads
from tools.chaos.watches import Kept, Told, ToldChange
from tools.linearizability.histories import CallOutcome, Record, Recorder
from tools.linearizability.kvorum_model import Committed, Put, Transaction
from tools.linearizability.search import Operation

pytestmark = pytest.mark.slow

HISTORY = [
    Told(1, 0, (ToldChange("put", "r", Kept("a", 1, 1, 1, None), None),)),
    Told(2, 0, (ToldChange("delete", "r", None, None),)),
    Told(3, 0, (ToldChange("put", "r", Kept("b", 3, 3, 1, None), None),)),
]
ACKNOWLEDGED = Record(
    Operation("c1", Transaction(operations=(Put("r", "b"),)), Committed(3), 9, 10),
    CallOutcome.RETURNED,
)

WITHOUT_THE_CLOCK = """
import sys, pathlib
from kvorum.patterns.near_cache import near_cache
near_cache.steady_ns = lambda: 1
from tools.chaos.near_cache import main
main(sys.argv[1], pathlib.Path(sys.argv[2]))
"""
"""A reader whose hits do not check the age of their copies."""


@pytest.mark.parametrize(
    ("results", "finding"),
    [
        ([(1, 0), (2, 1), (10.4, 0), (11, 3)], None),
        ([(10.6, 1)], "are too old"),
        ([(10.6, 0)], "are too old"),
        ([(1, 3), (2, 0)], "go back in time"),
        ([(1, 1), (2, 0), (3, 1)], "go back in time"),
        ([], "shows nothing"),
    ],
)
def test_the_check(results: list[tuple[float, int]], finding: str | None) -> None:
    reads = [NearRead("r", at, at + 0.1, revision, is_hit=True) for at, revision in results]
    _, findings = look_into_near_reads(reads, HISTORY, [ACKNOWLEDGED])
    assert [finding in found for found in findings] == ([] if finding is None else [True])


@pytest.mark.slow
@pytest.mark.cluster
async def test_a_suspended_reader_without_the_check_of_the_clock_is_noticed(
    three_nodes: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(Path(__file__).parents[2])
    monkeypatch.setattr(near_cache, "RUNNING_SECONDS", (0.2, 0.4))
    monkeypatch.setattr(near_cache, "SUSPENDED_SECONDS", (0.8, 1.0))
    history: list[Told] = []
    findings: list[str] = []
    async with (
        asyncio.timeout(DEADLINE_SECONDS),
        kvorum.open(three_nodes.target) as kv,
        near_cache.reading(three_nodes.target, tmp_path, 1, ("-c", WITHOUT_THE_CLOCK)),
    ):
        recorder = Recorder(kv, client="c1")
        while not findings:
            key = near_cache.register(0)
            await recorder.put(key, "value")
            revision = recorder.records[-1].operation.response.revision
            kept = Kept("value", revision, 0, 0, None)
            history.append(Told(revision, 0, (ToldChange("put", key, kept, None),)))
            await asyncio.sleep(0.1)
            reads = near_cache.load(tmp_path / "default")
            _, findings = look_into_near_reads(reads, history, recorder.records)
    assert "are too old" in findings[0]
