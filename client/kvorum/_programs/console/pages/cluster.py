"""The page "Cluster": the nodes, their problems, and charts of calls and latencies."""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from kvorum._programs.console.context import console_of, render
from kvorum._programs.monitoring import node_status, transfers
from kvorum._programs.monitoring.readings import Reading

KINDS: Final = ("read", "write")
MIN_CHART_SECONDS: Final = 30
"""The time axis begins with this length, and grows with the history."""


@dataclass(frozen=True, slots=True)
class Curve:
    name: str
    latest: float | None
    path: str
    """The attribute `d` of an SVG path, in a square from 0 to 100."""


@dataclass(frozen=True, slots=True)
class Chart:
    lines: list[Curve]
    top: float
    """The value at the upper edge. The lower edge is 0."""
    seconds: float


async def show(request: Request) -> Response:
    console = console_of(request)
    monitor = console.monitor
    if monitor is None:
        page = await console.kv.list(limit=1, keys_only=True)
        return render(request, "embedded.html", revision=page.revision)
    reading, view = monitor.reading, monitor.survey.best
    members = {member.name: member for member in view.members} if view else {}
    # In a network partition, the console can reach nodes that the leader does not reach.
    inactive = {name for name, member in members.items() if reading.leader and not member.active}
    return render(
        request,
        "cluster.html",
        reading=reading,
        view=view,
        user=monitor.caller,
        members=members,
        cut_off=[status.name for status in reading.answers if status.name in inactive],
        node_status=node_status,
        transfers=transfers,
        calls=chart(monitor.history, _calls_per_second),
        latencies=chart(monitor.history, _latency_ms),
    )


def chart(
    history: Sequence[tuple[float, Reading]], value_of: Callable[[Reading, str], float | None]
) -> Chart:
    """Return a line for reads and one for writes. The newest reading is at the right edge."""
    now = history[-1][0]
    seconds = max(now - history[0][0], MIN_CHART_SECONDS)
    places = [100 - 100 * (now - at) / seconds for at, _ in history]
    series = {kind: [value_of(reading, kind) for _, reading in history] for kind in KINDS}
    top = _round_up(max(value or 0 for values in series.values() for value in values))
    lines = [
        Curve(f"{kind}s", values[-1], _path(zip(places, values, strict=True), top))
        for kind, values in series.items()
    ]
    return Chart(lines, top, seconds)


def _calls_per_second(reading: Reading, kind: str) -> float | None:
    rates = [rate for node in reading.nodes if (rate := node.rate(f"{kind}s")) is not None]
    return sum(rates) if rates else None


def _latency_ms(reading: Reading, kind: str) -> float | None:
    """The 99th percentile of the slowest node. A latency above all buckets cannot be drawn."""
    known = (node.latency_ms(kind, 0.99) for node in reading.nodes)
    slowest = max((value for value in known if value is not None), default=math.inf)
    return slowest if math.isfinite(slowest) else None


def _round_up(value: float) -> float:
    """Return the next of 1, 2, 5, 10, 20 and so on, so that the scale rarely changes."""
    power: int = 10 ** math.floor(math.log10(max(value, 1)))
    return next(step * power for step in (1, 2, 5, 10) if step * power >= value)


def _path(points: Iterable[tuple[float, float | None]], top: float) -> str:
    """Return the SVG path through the points.

    An unknown value is a gap. `h0` draws a dot, which shows a value between two gaps.
    """
    steps, is_connected = [], False
    for x, value in points:
        if value is not None:
            place = f"{x:.1f} {100 - 100 * value / top:.1f}"
            steps.append(f"L{place}" if is_connected else f"M{place}h0")
        is_connected = value is not None
    return "".join(steps)


routes = [Route("/", show)]
