"""Tests the common functions of the benchmarks. No test depends on speed."""

import json
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack

import pytest

from kvorum.errors import Unavailable
from tools.bench import stores
from tools.bench.__main__ import report
from tools.bench.figures import Figure, Results, Row, compare, measure
from tools.bench.open_loop import Call, OpenLoop, Phase
from tools.bench.scenarios import growth, overload

FIGURE = Figure(took=[0.001, 0.002, 0.003], seconds=1.5, calls=4, errors=1, cpu_seconds=0.008)


def test_a_figure_has_percentiles_and_rates() -> None:
    assert FIGURE.row() == {"per_second": 2, "p50_ms": 2, "p99_ms": 3, "errors": 1}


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
async def test_results_are_a_table_or_json(
    columns: int, capsys: pytest.CaptureFixture[str]
) -> None:
    row: Row = {"put_p50_ms": 1.25, "records": 10_000} | {f"x{n}": "y" for n in range(columns - 2)}

    async def bench() -> AsyncIterator[Row]:
        yield row

    await report("Puts", bench(), as_json=False)
    printed = capsys.readouterr().out
    assert all(text in printed for text in ("processor", "Puts", "put p50 ms", "1.25", "10,000"))
    await report("Puts", bench(), as_json=True)
    document = json.loads(capsys.readouterr().out)
    assert (document["title"], document["results"]) == ("Puts", [row])
    assert document["machine"]["cores"] > 0


async def test_an_open_loop_does_not_send_a_call_after_its_timeout() -> None:
    sent: list[float] = []
    loop = OpenLoop([Phase(200, 0.01), Phase(100, 0.01)], timeout_seconds=0)
    with ThreadPoolExecutor(1) as threads:
        calls = await loop.in_threads(sent.append, threads)
    assert (calls, sent) == ([Call(0), Call(0.005), Call(0.01)], [])


def test_only_calls_that_succeed_in_time_and_during_the_spike_are_served() -> None:
    setup = overload.Setup(timeout=2, spike=3, recovery=5)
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


async def test_a_ratio_is_that_of_the_printed_medians() -> None:
    """The median of the ratios of these rounds is 3."""
    rates = iter([10, 5, 20.04, 5, 30, 10])

    async def one_round(_stack: AsyncExitStack, _store: str) -> Results:
        yield "get", {"per_second": next(rates), "errors": 1}

    assert [row async for row in compare(one_round, ("ours", "etcd"), 3, ["etcd", "Redis"])] == [
        {"case": "get", "store": "ours", "per_second": 20, "errors": 3, "to_etcd": 4},
        {"case": "get", "store": "etcd", "per_second": 5, "errors": 3},
    ]


def test_peers_that_are_not_installed_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    needs = {"a": ["json", "sh"], "b": ["json", "no-such-server", "--go"]}
    assert stores.available("abc", needs, go=None) == ["a", "c"]
    assert capsys.readouterr().err == "b is left out: it needs no-such-server and --go\n"
