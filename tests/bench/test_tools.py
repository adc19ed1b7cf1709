"""Tests the common functions of the benchmarks. No test depends on speed."""

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from kvorum.errors import Unavailable
from kvorumpb.v1.kv_pb2 import PutRequest
from tools.bench import everyday, growth, jobs, peers, websites
from tools.bench.common import Figure, Row, measure, run
from tools.bench.fleet import overload
from tools.bench.fleet.open_loop import Call, OpenLoop, Phase
from tools.bench.load import KEY_FIELDS, field

FIGURE = Figure(took=[0.001, 0.002, 0.003], seconds=1.5, calls=4, errors=1, cpu_seconds=0.008)


def test_a_figure_has_percentiles_and_rates() -> None:
    assert FIGURE.row() == {"per_second": 2, "p50_ms": 2, "p99_ms": 3, "errors": 1}
    assert FIGURE.cpu_us == 2000
    assert Figure.of_all([FIGURE, FIGURE]).row() == {**FIGURE.row(), "errors": 2}


async def test_failed_calls_are_counted_and_not_timed() -> None:
    """Each caller makes one call, although the time is over at once."""

    async def call(number: int) -> None:
        if number == 0:
            raise Unavailable("busy")

    figure = await measure(call, in_flight=2, seconds=0)
    assert (figure.calls, figure.errors, len(figure.took)) == (2, 1, 1)


async def test_the_error_is_raised_if_every_call_fails() -> None:
    async def call(_: int) -> None:
        raise Unavailable("busy")

    with pytest.raises(Unavailable, match="busy"):
        await measure(call, in_flight=2, seconds=0.01)


@pytest.mark.parametrize("columns", [2, 12])
def test_results_are_a_table_or_json(columns: int, capsys: pytest.CaptureFixture[str]) -> None:
    row: Row = {"put_p50_ms": 1.25, "records": 10_000} | {f"x{n}": "y" for n in range(columns - 2)}

    async def bench() -> list[Row]:
        return [row]

    run("Puts", bench(), as_json=False)
    printed = capsys.readouterr().out
    assert all(text in printed for text in ("processor", "Puts", "put p50 ms", "1.25", "10,000"))
    run("Puts", bench(), as_json=True)
    document = json.loads(capsys.readouterr().out)
    assert (document["title"], document["results"]) == ("Puts", [row])
    assert document["machine"]["cores"] > 0


@pytest.mark.parametrize("size", [0, 127, 128, 256, 20_000])
def test_a_request_is_encoded_as_by_protobuf(size: int) -> None:
    number = KEY_FIELDS["kvorumpb.v1.KV"]
    encoded = field(number, b"key") + field(number + 1, bytes(size))
    assert PutRequest.FromString(encoded) == PutRequest(key=b"key", value=bytes(size))


async def test_an_open_loop_does_not_send_a_call_after_its_timeout() -> None:
    sent: list[float] = []
    loop = OpenLoop([Phase(200, 0.01), Phase(100, 0.01)], timeout_seconds=0)
    with ThreadPoolExecutor(1) as threads:
        calls = await loop.in_threads(sent.append, threads)
    assert (calls, sent) == ([Call(0), Call(0.005), Call(0.01)], [])


def test_only_calls_that_succeed_in_time_and_during_the_spike_are_served() -> None:
    setup = overload.Setup(
        None, None, overload.SERVICE_CONFIG, 1, 1, 1, timeout=2, spike=3, recovery=5
    )
    early, served, late = Call(0, 0, 1), Call(2, 2, 2.5), Call(0, 0, 2.5)
    failed, after_spike = Call(2, 2), Call(2.5, 2.5, 3.5)
    calls = [early, served, late, failed, after_spike, Call(7, 7), Call(8, 8, 9), Call(9)]
    assert overload.summary(calls, capacity=4, setup=setup) == {
        "offered": 3,
        "served": 1,
        "served_percent": 25,
        "p99_ms": 500,
        "recovered_percent": 50,
    }


def test_a_cluster_grows_by_a_factor_of_ten() -> None:
    assert [len(step) for step in growth.steps(1_000_000)] == [10_000, 90_000, 900_000]
    assert list(growth.steps(25_000)) == [range(10_000), range(10_000, 25_000)]
    assert list(growth.steps(5)) == [range(5)]


def test_unary_calls_are_compared_with_the_same_calls_of_etcd() -> None:
    twice = replace(FIGURE, took=[*FIGURE.took, *FIGURE.took], errors=0)
    ours = {("put", 64): FIGURE, ("unary put", 64): twice}
    rows = peers.compare([ours, ours], [{("put", 64): FIGURE}])
    assert [(row["call"], row["ratio"], row["errors"]) for row in rows] == [
        ("put", 1, 3),
        ("unary put", 2, 1),
    ]


def test_each_get_is_compared_with_the_get_of_the_peer_in_the_same_round() -> None:
    peer = everyday.System("etcd", everyday.directory, everyday.connect_etcd, processes=(8,))
    ours = replace(peer, name="cluster", calls=("lease get",))
    rounds = [
        {ours: {("lease get", 8): our_rate}, peer: {("get", 8): peer_rate}}
        for our_rate, peer_rate in [(10.0, 5.0), (20.0, 5.0), (30.0, 10.0)]
    ]
    [row] = everyday.compare(ours, peer, rounds)
    assert (row["kvorum_per_second"], row["peer_per_second"], row["ratio"]) == (20, 5, 3)


def test_peers_that_are_not_installed_are_named(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr(everyday, "find_spec", lambda name: name == "redis" or None)
    monkeypatch.setattr(jobs, "find_spec", lambda _: None)
    monkeypatch.setattr(websites, "find_spec", lambda _: None)
    peers.main()
    assert capsys.readouterr().err.splitlines() == [
        "not compared with diskcache: the package is not installed",
        "not compared with etcd: neither `go` nor `etcd` is on the PATH",
        "not compared with Redis: `redis-server` is not on the PATH",
        "not compared with RQ: the package is not installed",
        "pages are not compared: Django, gunicorn or all peers are missing",
    ]
