"""`kvorum top`: rates and quantiles between two readings, the output, and the end of the
command."""

import base64
import json
import os
import pty
import random
import signal
import subprocess
import termios
from collections.abc import Callable
from io import StringIO
from typing import Any

import pytest
from rich.console import Console

from kvorum import NoNodeReachable
from kvorum._programs.admin.cluster import Status, Survey
from kvorum._programs.cli.nodes import top as top_module
from kvorum._programs.local_cluster.processes import free_ports
from kvorum._programs.monitoring.busiest import Busiest, without_tokens
from kvorum._programs.monitoring.placement import ClusterState
from kvorum._programs.monitoring.readings import HistogramPair, Reading, read
from kvorum.errors import KvorumError, PermissionDenied
from kvorumpb.v1 import cluster_pb2
from kvorumpb.v1.cluster_pb2 import Latencies
from tests.support.command_line import AdminStub, Ran, kvorum, rest_of_terminal
from tests.support.eventually import DEADLINE_SECONDS
from tools.support.shell import command

BOUNDS = (0.001, 0.002, 0.004)


def histogram(*counts: int, above: int = 0) -> Latencies:
    return Latencies(bounds_seconds=BOUNDS, counts=counts, count=sum(counts) + above)


def status(
    number: int,
    *,
    role: cluster_pb2.Role.ValueType = cluster_pb2.FOLLOWER,
    uptime_ms: int = 10_000,
    match: tuple[int, int, int] = (0, 0, 0),
    **fields: Any,
) -> Status:
    """Return the status of one of three nodes."""
    members = [
        cluster_pb2.Member(
            name=f"n{one}", address=f"h{one}:7100", match_index=match[one - 1], active=True
        )
        for one in (1, 2, 3)
    ]
    values = {"term": 7, "last_index": 1_234_567, "commit_index": 1_234_567} | fields
    values.setdefault("applied_index", values["commit_index"])
    nothing = histogram(0, 0, 0)
    activity = cluster_pb2.Activity(
        uptime_ms=uptime_ms,
        read_latency=nothing,
        write_latency=nothing,
        sync_latency=nothing,
        apply_latency=nothing,
    )
    for name in list(values):
        if name in cluster_pb2.Activity.DESCRIPTOR.fields_by_name:
            value = values.pop(name)
            if isinstance(value, Latencies):
                getattr(activity, name).CopyFrom(value)
            else:
                setattr(activity, name, value)
    return Status(
        name=f"n{number}",
        cluster_id="c",
        role=role,
        leader="n1",
        members=members,
        activity=activity,
        **values,
    )


def leading(**fields: Any) -> Status:
    return status(
        1, role=cluster_pb2.LEADER, **{"match": (1_234_567, 1_234_560, 1_234_567)} | fields
    )


def survey(*outcomes: Status | KvorumError) -> Survey:
    return Survey({f"h{number}:7100": one for number, one in enumerate(outcomes, 1)})


DEAD = NoNodeReachable("h3:7100 does not answer: connection refused", nodes=["h3:7100"])


def readings(*surveys: Survey) -> list[Reading]:
    before: Reading | None = None
    made = []
    for one in surveys:
        before = read(one, before)
        made.append(before)
    return made


# Two readings.


def test_quantiles_cover_the_time_between_two_readings() -> None:
    pair = HistogramPair(now=histogram(5, 104, 10), before=histogram(5, 4, 0))
    assert pair.quantile_ms(0.5) == pytest.approx(1.55)  # the 55th of the 100 within 1 to 2 ms
    assert pair.quantile_ms(0.99) == pytest.approx(2 + 2 * 8.9 / 10)
    assert pair.quantile_ms(1.0) == pytest.approx(4.0)


def test_a_quantile_above_the_last_bound_is_not_known() -> None:
    pair = HistogramPair(now=histogram(1, 0, 0, above=1), before=histogram(0, 0, 0))
    assert pair.quantile_ms(0.5) == pytest.approx(1.0)
    assert pair.quantile_ms(0.99) == float("inf")


def test_without_calls_or_with_other_bounds_there_is_no_quantile() -> None:
    assert HistogramPair(histogram(1, 2, 3), histogram(1, 2, 3)).quantile_ms(0.5) is None
    assert HistogramPair(histogram(0, 0, 0), histogram(9, 9, 9)).quantile_ms(0.5) is None
    other = Latencies(bounds_seconds=(1.0, 2.0, 3.0), counts=(1, 1, 1), count=3)
    assert HistogramPair(histogram(9, 9, 9), other).quantile_ms(0.5) is None


def test_a_rate_is_of_the_time_that_the_node_counts() -> None:
    _, later = readings(
        survey(leading(uptime_ms=10_000, reads=100, failures=3)),
        survey(leading(uptime_ms=14_000, reads=500, failures=5)),
    )
    assert later.nodes[0].rate("reads") == 100.0
    assert later.nodes[0].rate("failures") == 0.5
    assert later.nodes[0].rate("writes") == 0.0


def test_a_node_that_was_restarted_or_away_has_no_rate() -> None:
    first, restarted = readings(
        survey(leading(uptime_ms=10_000, reads=100)), survey(leading(uptime_ms=900, reads=4))
    )
    assert first.nodes[0].rate("reads") is None
    assert restarted.nodes[0].rate("reads") is None
    assert restarted.nodes[0].latency_ms("read", 0.5) is None
    _, _, back = readings(
        survey(leading(), status(2), status(3)),
        survey(leading(), status(2), DEAD),
        survey(leading(), status(2), status(3, uptime_ms=20_000, reads=5)),
    )
    assert back.nodes[2].rate("reads") is None


def test_how_far_nodes_are_behind() -> None:
    [only] = readings(survey(leading(), status(2, applied_index=1_234_500), DEAD))
    assert [node.behind for node in only.nodes] == [0, 7, 0]
    assert [node.to_apply for node in only.nodes] == [0, 67, None]
    [leaderless] = readings(survey(status(1), status(2)))
    assert [node.behind for node in leaderless.nodes] == [None, None]
    assert leaderless.leader is None


def test_the_lag_of_a_member_that_never_answered_is_unknown() -> None:
    led = leading(match=(1_234_567, 0, 0))
    led.members[2].active = False
    [only] = readings(survey(led, status(2), DEAD))
    assert [node.behind for node in only.nodes] == [0, 1_234_567, None]


def test_nodes_are_in_the_order_of_their_numbers_and_keep_their_names() -> None:
    tenth = status(2)
    tenth.name = "n10"
    _, later = readings(
        survey(tenth, leading(), status(3)),
        Survey({"h3:7100": DEAD, "h9:7100": DEAD, "h1:7100": DEAD}),
    )
    assert [node.name for node in later.nodes] == ["n3", "n10", ""]
    [first] = readings(survey(tenth, leading(), status(3)))
    assert [node.name for node in first.nodes] == ["n1", "n3", "n10"]


# The output.


def drawn(reading: Reading, width: int) -> list[str]:
    out = StringIO()
    Console(file=out, width=width, highlight=False).print(
        top_module._frame(reading, ClusterState(Survey({})), Busiest(), width)
    )
    return out.getvalue().splitlines()


BUSY = {
    "reads": 150_000,
    "writes": 60_000,
    "changes_told": 2_000_000,
    "failures": 1_500,
    "read_latency": histogram(100, 10, 1),
    "write_latency": histogram(0, 0, 0, above=9),
    "sync_latency": histogram(1, 0, 0),
}


@pytest.fixture
def busy() -> Reading:
    sizes = {"store_bytes": 12_345_678_901, "log_bytes": 66_123_000, "watches": 12_345}
    alarm = cluster_pb2.Alarm(kind=cluster_pb2.Alarm.QUOTA, node="n1", message="n1 is full " * 9)
    _, later = readings(
        survey(leading(uptime_ms=1_000), status(2), status(3)),
        survey(leading(uptime_ms=2_000, **BUSY, **sizes, alarms=[alarm]), status(2), DEAD),
    )
    return later


@pytest.mark.parametrize("width", [80, 120])
def test_a_frame_fits_its_terminal(busy: Reading, width: int) -> None:
    lines = drawn(busy, width)
    assert max(map(len, lines)) <= width
    assert len(lines) == 15  # no line wraps
    assert not any("…" in line for line in lines if not line.startswith(("alarm:", "n3: ")))
    rows = [line for line in lines if line.startswith("n1 ")]
    assert rows[0].split() == [
        *("n1", "leader", "7", "1,234,567", "0", "0", "12,345"),
        *("11.5", "GiB", "63.1", "MiB", "yes"),
    ]
    quantiles = ["0.6", "2.0", ">13", "s", ">13", "s"]
    quantiles += ["0.5", "1.0", "-", "-"] if width == 120 else ["1.0", "-"]
    assert rows[1].split() == ["n1", "150,000", "60,000", "2,000,000", "1,500", *quantiles]


def test_numbers_end_below_their_headings(busy: Reading) -> None:
    lines = drawn(busy, 80)
    heading = next(line for line in lines if line.startswith("name reads/s") or "reads/s" in line)
    row = next(line for line in lines if "150,000" in line)
    assert heading.index("reads/s") + len("reads/s") == row.index("150,000") + len("150,000")


def test_a_dead_node_stays_with_the_reason(busy: Reading) -> None:
    lines = drawn(busy, 120)
    assert lines[0].split()[3:] == ["leader", "n1", "term", "7", "2", "of", "3", "nodes", "answer"]
    assert ["n3", "unreachable", "0"] in [line.split() for line in lines]
    assert "n3: h3:7100 does not answer: connection refused" in lines
    [alarm] = [line for line in lines if line.startswith("alarm: n1 is full")]
    assert len(alarm) <= 120


def test_a_frame_is_shown_if_no_node_answers() -> None:
    [nothing] = readings(Survey({"h9:7100": DEAD}))
    lines = drawn(nothing, 80)
    assert "no leader" in lines[0]
    assert ["h9:7100", "unreachable"] in [line.split() for line in lines]


# The command.


class FakeAdmin(AdminStub):
    """Returns the given surveys one after the other, and then repeats the last one."""

    def __init__(self) -> None:
        self.surveys: list[Survey] = []
        self.asked = self.sampled = 0
        self.samples: dict[str, list[cluster_pb2.Traffic] | KvorumError] = {}
        self.before_answer: Callable[[int], None] = lambda _: None

    async def survey(self, *, timeout: float, namespace: str) -> Survey:
        assert not namespace
        self.asked += 1
        self.before_answer(self.asked)
        return self.surveys[min(self.asked, len(self.surveys)) - 1]

    async def sample_calls(self, address: str, seconds: float) -> cluster_pb2.SampleCallsResponse:
        assert seconds > 0
        self.sampled += 1
        if isinstance(sample := self.samples.get(address), KvorumError):
            raise sample
        return cluster_pb2.SampleCallsResponse(seconds=2, keys=sample)


@pytest.fixture
def admin(monkeypatch: pytest.MonkeyPatch) -> FakeAdmin:
    fake = FakeAdmin()
    fake.surveys = [
        survey(leading(uptime_ms=1_000 * second, reads=100 * second), status(2), DEAD)
        for second in range(1, 9)
    ]
    return fake.install(monkeypatch)


def top(*arguments: str) -> Ran:
    return kvorum("top", *arguments, "--interval", "0.1", "--target", "kvorum://h1,h2,h3")


def test_once_is_one_pair_of_readings(admin: FakeAdmin) -> None:
    ran = top("--once")
    assert (ran.status, ran.err, admin.asked) == (0, "", 2)
    assert "2 of 3 nodes answer" in ran.out
    assert ["n1", "100", "0", "0", "0"] in [line.split()[:5] for line in ran.out.splitlines()]
    assert "\x1b" not in ran.out


def traffic(name: bytes, calls: int = 2, size_bytes: int = 2) -> cluster_pb2.Traffic:
    return cluster_pb2.Traffic(
        name=name, calls=calls, size_bytes=size_bytes, main_client="web", main_client_calls=calls
    )


def test_the_samples_are_added_and_ranked_by_calls_and_by_bytes(admin: FakeAdmin) -> None:
    admin.samples["h1:7100"] = [traffic(b"other", 70), traffic(b"often", 60)]
    admin.samples["h2:7100"] = [traffic(b"often", 20), traffic(b"large", 2, 2048)]
    rows = top("--once", "--busiest", "2").out.partition("main client")[2]
    assert " ".join(rows.split()) == "often 40 2 B web 75% large 1.0 1 KiB web 100%"


def test_keys_show_no_tokens_and_do_not_control_the_terminal(admin: FakeAdmin) -> None:
    names = b"login:k3j5h2g7f9d8s1a0q4w6e8r2:data", b"product_recommendations_17", b"\x1b[/]\n\xff"
    admin.samples = {"h1:7100": list(map(traffic, names)), "h2:7100": KvorumError("too old")}
    out = top("--once").out
    assert {"login:k3j5h2...:data", names[1].decode(), r"\x1b[/]\n\xff"} <= set(out.split())
    assert "the clients of n2 are missing: too old" in out
    assert names[0].decode() not in top("--once", "--json").out
    assert names[0].decode() in top("--once", "--full-keys").out


def test_base64_is_shortened_although_paths_are_not() -> None:
    chance = random.Random(1)
    for _ in range(1000):
        token = base64.b64encode(chance.randbytes(32)).decode()
        for prefix in "rate_limit:api:", "/api/keys/":
            shown = without_tokens(prefix + token)
            assert (shown.startswith(prefix), token[-8:] in shown) == (True, False), shown
    for path in "/registry/pods/kube-system/web-5d78c9869d", "app/EU/maxSize2/DB_HOST/default":
        assert without_tokens(path) == path


def test_no_samples_are_asked_for_without_rows_or_after_a_denial(admin: FakeAdmin) -> None:
    top("--once", "--busiest", "0")
    admin.samples["h1:7100"] = PermissionDenied("no")
    admin.before_answer = lambda asked: os.kill(os.getpid(), signal.SIGINT) if asked == 5 else None
    assert "only administrators see" in top().out
    assert admin.sampled == 2


def test_once_is_status_1_if_no_node_answers(admin: FakeAdmin) -> None:
    admin.surveys = [survey(DEAD, DEAD, DEAD)]
    ran = top("--once")
    assert ran.status == 1
    assert "h3:7100 does not answer" in ran.out


def test_a_script_gets_an_object_a_line(admin: FakeAdmin) -> None:
    admin.before_answer = lambda asked: os.kill(os.getpid(), signal.SIGINT) if asked == 4 else None
    ran = top("--json")
    assert (ran.status, ran.err) == (0, "")
    lines = [json.loads(line) for line in ran.out.splitlines()]
    assert [line["nodes"][0]["reads_per_second"] for line in lines[:3]] == [None, 100.0, 100.0]
    assert (lines[0]["leader"], lines[0]["term"]) == ("n1", 7)
    first = lines[1]["nodes"][0]
    assert (first["name"], first["role"], first["commit_index"]) == ("n1", "leader", 1_234_567)
    assert first["latency_ms"]["read"] == {"p50": None, "p99": None}
    dead = lines[1]["nodes"][2]
    assert (dead["name"], dead["role"], dead["reads_per_second"]) == ("n3", None, None)
    assert dead["problem"] == DEAD.message


def test_a_pipe_gets_plain_frames_until_it_is_told_to_end(admin: FakeAdmin) -> None:
    admin.before_answer = lambda asked: os.kill(os.getpid(), signal.SIGINT) if asked == 3 else None
    ran = top()
    assert (ran.status, ran.err) == (0, "")
    assert ran.out.count("kvorum top") >= 2
    assert "\x1b" not in ran.out


def test_an_error_of_a_reading_ends_it(admin: FakeAdmin) -> None:
    def fail(_: int) -> None:
        raise KvorumError("scripted")

    admin.before_answer = fail
    ran = top()
    assert (ran.status, ran.out, ran.err) == (1, "", "error: scripted\n")


def test_only_a_cluster_has_nodes() -> None:
    ran = kvorum("top", "--target", "memory:")
    assert ran.status == 1
    assert "is not a cluster" in ran.err


ALTERNATE_SCREEN, NORMAL_SCREEN = b"\x1b[?1049h", b"\x1b[?1049l"


def take_terminal() -> None:
    """Make stdin the controlling terminal of a new session, so that ^C sends a signal."""
    os.close(os.open(os.ttyname(0), os.O_RDWR))


@pytest.mark.parametrize("end", [b"q", b"\x03", signal.SIGTERM], ids=["q", "ctrl-c", "sigterm"])
@pytest.mark.slow
def test_a_terminal_is_left_as_it_was(end: bytes | signal.Signals) -> None:
    """No node answers. This must not delay the end."""
    ours, theirs = pty.openpty()
    before = termios.tcgetattr(theirs)
    target = f"kvorum://127.0.0.1:{free_ports(1)[0]}"
    process = subprocess.Popen(
        command("top", "--target", target),
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        start_new_session=True,
        preexec_fn=take_terminal,  # noqa: PLW1509 - it does nothing but that
        env=os.environ | {"TERM": "xterm", "COLUMNS": "80", "LINES": "24"},
    )
    seen = b""
    try:
        while b"nodes answer" not in seen:
            seen += os.read(ours, 10_000)
        assert ALTERNATE_SCREEN in seen
        assert NORMAL_SCREEN not in seen
        if isinstance(end, bytes):
            os.write(ours, end)
        else:
            process.send_signal(end)
        assert process.wait(DEADLINE_SECONDS) == 0
        assert termios.tcgetattr(theirs) == before
    finally:
        process.kill()
        process.wait()
        os.close(theirs)
        seen += rest_of_terminal(ours)
        os.close(ours)
    assert NORMAL_SCREEN in seen
    assert b"Traceback" not in seen
