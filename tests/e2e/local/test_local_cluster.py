"""Tests the commands for local clusters with real processes."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

import kvorum
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster import processes
from kvorum._programs.local_cluster.cluster import (
    DataLost,
    LocalCluster,
    NodeFailed,
    NodeRemoved,
    PortTaken,
    UnknownNode,
)
from kvorum._programs.local_cluster.cluster_file import (
    FILE_NAME,
    ClusterFile,
    LocalClusterError,
    NoClusterHere,
    ProcessIdentity,
)
from kvorum._programs.local_cluster.processes import ProcessState
from tests.support.cluster import lasting_nodes as shared
from tests.support.cluster.clusters import LASTING_LEADER
from tests.support.cluster.node_processes import nodes_of
from tests.support.cluster.workload import followers
from tests.support.command_line import kvorum as command
from tests.support.eventually import DEADLINE_SECONDS, eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

FAST = ("--fsync", "off")


@pytest.fixture
def cluster(empty_cluster: LocalCluster) -> LocalCluster:
    return empty_cluster


@pytest.fixture
async def running(cluster: LocalCluster) -> LocalCluster:
    await cluster.up(base_port=0, flags=FAST)
    return cluster


@pytest.fixture(scope="module")
def lasting_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with shared.running_nodes(tmp_path_factory.mktemp("lasting-nodes"), *FAST) as cluster:
        yield cluster


@pytest.fixture
async def lasting(lasting_nodes: LocalCluster) -> LocalCluster:
    """Three running nodes, for tests that do not change the members or the files."""
    await shared.repair(lasting_nodes)
    return lasting_nodes


async def test_up_takes_writes_down_keeps_them_and_wipe_leaves_nothing(
    cluster: LocalCluster,
) -> None:
    await cluster.up(base_port=0, flags=(*FAST, *LASTING_LEADER))
    leader = next(report.status for report in await cluster.status() if report.leads)
    assert leader is not None
    assert leader.commit_index >= 2  # the first entry of the leader, and a write
    async with kvorum.open(cluster.target) as kv:
        assert await kv.put("k", "v") == 1  # the write of `up` used no revision
    reports = await cluster.status()
    assert [report.node.name for report in reports] == ["n1", "n2", "n3"]
    assert [report.state for report in reports] == [ProcessState.RUNNING] * 3
    assert all(report.status is not None for report in reports)
    assert sum(report.leads for report in reports) == 1
    assert all(report.node.data_dir.is_dir() for report in reports)
    assert all("serves at" in "\n".join(cluster.log_tail(r.node.name, 1000)) for r in reports)

    cluster.pause("n3")  # a paused node must be shut down too
    assert await cluster.down() == []
    assert nodes_of(cluster.directory) == []
    assert await cluster.up() == ["n1", "n2", "n3"]
    async with kvorum.open(cluster.target) as kv:
        assert await kv.get("k") is not None
    await cluster.down(wipe=True)
    assert nodes_of(cluster.directory) == []
    assert not cluster.directory.exists()


async def test_a_taken_port_is_named_with_its_holder_before_anything_is_started(
    cluster: LocalCluster,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(PortTaken) as raised:
            await cluster.up(nodes=1, base_port=port)
    assert str(port) in str(raised.value)
    assert f"(pid {os.getpid()})" in str(raised.value)
    assert nodes_of(cluster.directory) == []
    assert not (cluster.directory / FILE_NAME).exists()
    assert not (cluster.directory / "n1.log").exists()


async def test_a_port_that_was_taken_meanwhile_is_named_too(cluster: LocalCluster) -> None:
    await cluster.up(nodes=1, base_port=0, flags=FAST)
    cluster.kill("n1")
    with socket.create_server(("127.0.0.1", cluster.node("n1").port)):
        with pytest.raises(PortTaken):
            await cluster.up()
        with pytest.raises(PortTaken):
            await cluster.restart("n1")
    await cluster.restart("n1")


async def test_a_node_that_ends_at_its_start_is_reported_with_its_last_words(
    cluster: LocalCluster,
) -> None:
    with pytest.raises(NodeFailed, match="No such option: --no-such-flag"):
        await cluster.up(nodes=2, base_port=0, flags=["--no-such-flag"])
    assert nodes_of(cluster.directory) == []
    with pytest.raises(NoClusterHere):
        _ = cluster.nodes
    assert await cluster.up(nodes=1, base_port=0, flags=FAST) == ["n1"]


async def test_one_bad_node_ends_those_that_were_started_with_it_and_no_others(
    running: LocalCluster,
) -> None:
    for name in ("n2", "n3"):
        running.kill(name)
    (running.directory / "n3" / "kvorum.json").write_text("{}")
    with pytest.raises(NodeFailed, match="n3 ended during its start") as raised:
        await running.up()
    # The message contains the log of the failed start, but not the log before it.
    assert "serves at" not in str(raised.value)
    assert running.state("n1") is ProcessState.RUNNING
    assert running.state("n2") is ProcessState.DEAD
    assert len(nodes_of(running.directory)) == 1


async def test_restart_takes_a_live_node_too_and_keeps_its_data(cluster: LocalCluster) -> None:
    await cluster.up(nodes=1, base_port=0, flags=FAST)
    async with kvorum.open(cluster.target) as kv:
        await kv.put("k", "v")
        before = cluster.node("n1").process
        await cluster.restart("n1")
        assert cluster.node("n1").process != before
        assert [report.problem for report in await cluster.status()] == [""]
        entry = await kv.get("k")
        assert entry is not None
        assert entry.value == "v"
    assert "has stopped" in "\n".join(cluster.log_tail("n1"))


async def test_down_kills_a_node_that_does_not_obey_and_wipes_only_its_own_files(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.up(nodes=1, base_port=0, flags=FAST)
    monkeypatch.setattr("kvorum._programs.local_cluster.cluster.STOP_SECONDS", 0.05)
    send = processes.send

    def deaf(identity: ProcessIdentity | None, number: signal.Signals) -> bool:
        return True if number == signal.SIGTERM else send(identity, number)

    monkeypatch.setattr(processes, "send", deaf)
    (cluster.directory / "notes").write_text("mine")
    assert await cluster.down(wipe=True) == ["n1"]
    assert nodes_of(cluster.directory) == []
    assert [path.name for path in cluster.directory.iterdir()] == ["notes"]


async def test_a_pid_that_now_is_another_process_is_left_alone(cluster: LocalCluster) -> None:
    await cluster.up(nodes=1, base_port=0, flags=FAST)
    await cluster.down()
    path = cluster.directory / FILE_NAME
    content = json.loads(path.read_text())
    content["nodes"][0]["process"] = {"pid": os.getpid(), "created": 1.0}
    path.write_text(json.dumps(content))
    assert cluster.state("n1") is ProcessState.DEAD
    with pytest.raises(LocalClusterError, match="n1 is not running"):
        cluster.kill("n1")
    cluster.kill_all()  # must not kill the process of the test


def run(*arguments: str) -> str:
    """Run a command that must succeed in the process of the test, and return its output."""
    ran = command(*arguments)
    assert ran.status == 0, ran.err
    return ran.out


def run_process(*arguments: str) -> str:
    """Run `kvorum` as a separate process that must succeed, and return its output."""
    line = [sys.executable, "-m", "kvorum", *arguments]
    return subprocess.run(line, check=True, capture_output=True, text=True).stdout


def test_the_commands_from_up_to_down(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commands must find nodes that were started by processes that have ended."""
    directory = cluster.directory
    monkeypatch.setenv("KVORUM_CLUSTER_DIR", str(directory))
    up = json.loads(run_process("cluster", "up", "--nodes", "3", "--base-port", "0", "--json"))
    monkeypatch.delenv("KVORUM_TARGET", raising=False)
    assert up["started"] == ["n1", "n2", "n3"]
    assert up["target"] == ClusterFile.read(directory).target
    assert {node["state"] for node in up["nodes"]} == {"running"}
    assert len(nodes_of(directory)) == 3

    assert "n2 was already running" in run("cluster", "up")
    assert run("put", "greeting", "hello") == "revision 1\n"

    leader = next(node["name"] for node in up["nodes"] if node["role"] == "leader")
    assert run("cluster", "kill", "leader").startswith(f"killed {leader};")
    status = json.loads(run("cluster", "status", "--json"))
    states = {node["name"]: (node["state"], node["pid"] is None) for node in status["nodes"]}
    assert states[leader] == ("dead", True)
    assert list(states.values()).count(("running", False)) == 2

    assert run_process("cluster", "restart", leader) == f"restarted {leader}\n"
    run("cluster", "pause", "n1")
    assert " paused " in run("cluster", "status")
    run("cluster", "resume", "n1")
    assert run("get", "greeting", "--timeout", "60") == '"hello"'
    assert run("status").count("127.0.0.1:") == 3

    assert "serves at" in run("cluster", "logs", "n2", "-n", "1000")
    assert run("cluster", "logs", "-n", "1").startswith("n1 ")
    assert "data removed" in run("cluster", "down", "--wipe")
    assert nodes_of(directory) == []
    assert not directory.exists()


def test_members_are_added_and_removed_from_the_command_line(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = cluster.directory
    monkeypatch.setenv("KVORUM_CLUSTER_DIR", str(directory))
    monkeypatch.delenv("KVORUM_TARGET", raising=False)
    first = json.loads(run("cluster", "up", "--nodes", "1", "--base-port", "0", "--json"))
    added = json.loads(run("cluster", "add", "--json"))
    assert (added["added"], [node["name"] for node in added["nodes"]]) == ("n2", ["n1", "n2"])
    assert added["target"].startswith(f"{first['target']},127.0.0.1:")
    assert run("cluster", "add").startswith("n3 runs at 127.0.0.1:")
    assert json.loads(run("member", "list", "--json"))["members"][2]["kind"] == "voter"

    assert run("cluster", "remove", "n1", "--keep-data") == "removed n1, data kept\n"
    assert run("cluster", "remove", "n2") == "removed n2, data deleted\n"
    assert [path.name for path in sorted(directory.glob("n*"))] == ["n1", "n1.log", "n3", "n3.log"]
    assert [node.name for node in cluster.nodes] == ["n3"]
    last = command("cluster", "remove", "n3")
    assert (last.status, last.err) == (1, "error: no voter would be left\n")
    assert run("cluster", "up") != ""
    assert run("put", "k", "v") == "revision 1\n"
    assert command("cluster", "remove", "n1").err == (
        "error: there is no node n1; the nodes are n3\n"
    )


async def test_a_new_node_that_cannot_start_can_be_repaired_or_given_up(
    running: LocalCluster,
) -> None:
    seen = []
    (running.directory / "n4").mkdir()
    (running.directory / "n4" / "thesis.tex").write_text("precious")
    with pytest.raises(NodeFailed) as raised:
        await running.add(lambda member, lag: seen.append(lag))
    assert "is not empty: it contains thesis.tex" in str(raised.value)
    assert "retry with `kvorum cluster restart n4`" in str(raised.value)
    assert seen == []
    (running.directory / "n4" / "thesis.tex").unlink()
    await running.restart("n4")
    assert running.state("n4") is ProcessState.RUNNING
    # Wait until n4 knows the leader. Otherwise it would not notice its removal.
    address = running.node("n4").address
    async with asyncio.timeout(DEADLINE_SECONDS), ClusterAdmin([address]) as n4:
        while not (await n4.status(address)).leader:  # noqa: ASYNC110 - the node has no event
            await asyncio.sleep(0.01)
    assert await running.remove("n4")
    assert [node.name for node in running.nodes] == ["n1", "n2", "n3"]
    assert not (running.directory / "n4").exists()


async def test_a_removed_node_that_is_frozen_is_stopped(
    running: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command must not wait, because a paused node cannot notice its removal."""
    monkeypatch.setattr("kvorum._programs.local_cluster.cluster.STOP_SECONDS", 600)
    victim = (await followers(running))[0].name
    running.pause(victim)
    async with asyncio.timeout(60):
        assert not await running.remove(victim)
    assert len(nodes_of(running.directory)) == 2


async def test_a_node_that_was_removed_meanwhile_does_not_keep_the_others_down(
    running: LocalCluster,
) -> None:
    async with ClusterAdmin([running.node("n1").address]) as admin:
        await admin.remove_member("n3")
    await eventually(lambda: running.state("n3") is ProcessState.DEAD)  # it has noticed its removal
    await running.down()
    forget = (
        "n3 was removed from the cluster and cannot start again: delete it with `kvorum cluster"
    )
    for _ in range(2):
        with pytest.raises(NodeRemoved, match=forget):
            await running.up()
    with contextlib.suppress(NodeRemoved):  # n3 can answer before the others have refused it
        await running.restart("n3")
    await eventually(lambda: running.state("n3") is ProcessState.DEAD)
    # This is also the state after an interrupted removal: only the files are left.
    assert await running.remove("n3")
    assert [node.name for node in running.nodes] == ["n1", "n2"]
    assert len(nodes_of(running.directory)) == 2
    assert await running.up() == []


async def test_a_node_without_its_data_is_not_started_again(running: LocalCluster) -> None:
    await running.down()
    shutil.rmtree(running.node("n2").data_dir)
    forget = "n2 is lost, .* `kvorum cluster add` and then `kvorum cluster remove n2`"
    with pytest.raises(DataLost, match=forget):
        await running.up()
    with pytest.raises(DataLost, match=forget):
        await running.restart("n2")
    assert [running.state(name).value for name in ("n1", "n2", "n3")] == [
        *("running", "dead", "running")
    ]
    assert await running.add(lambda member, lag: None) == "n4"
    assert await running.remove("n2")
    assert [node.name for node in running.nodes] == ["n1", "n3", "n4"]


async def test_a_member_without_a_node_here_is_removed_too(cluster: LocalCluster) -> None:
    """This is the state after an `add` that was interrupted before it created the node."""
    await cluster.up(nodes=1, base_port=0, flags=FAST)
    async with ClusterAdmin([cluster.node("n1").address]) as admin:
        assert await admin.add_member("127.0.0.1:1") == "n2"
        assert await cluster.remove("n2")
        view = await admin.status(await admin.find_leader())
    assert [member.name for member in view.members] == ["n1"]
    with pytest.raises(UnknownNode, match="there is no node n2; the nodes are n1"):
        await cluster.remove("n2")


async def test_an_interrupted_add_says_what_is_left_and_how_to_go_on(
    running: LocalCluster,
) -> None:
    adding = start("cluster", "add", "--dir", str(running.directory))
    await eventually(lambda: len(running.nodes) == 4)
    adding.send_signal(signal.SIGINT)
    out, said = await asyncio.to_thread(adding.communicate)
    assert (adding.returncode, out) == (130, b"")
    if running.state("n4") is ProcessState.DEAD:
        assert (
            b"n4 is a member, but is not running: start it with `kvorum cluster restart n4`" in said
        )
        await running.restart("n4")
    else:
        assert b"n4 continues, and becomes a voter when it has caught up" in said
    await running.remove("n4")  # It stops n4 if n4 has not heard from the leader yet.
    assert [node.name for node in running.nodes] == ["n1", "n2", "n3"]


def test_a_start_that_takes_too_long_names_the_option(cluster: LocalCluster) -> None:
    where = ("--dir", str(cluster.directory), "--base-port", "0", "--nodes", "1")
    with mock.patch.object(LocalCluster, "_write_succeeds", return_value=False):
        ran = command("cluster", "up", *where, "--start-timeout", "500ms")
    assert ran.status == 1
    assert "after 0.5 s" in ran.err
    assert "a longer --start-timeout" in ran.err


def test_errors_of_the_commands_are_one_line_and_status_1(tmp_path: Path) -> None:
    for arguments in (["status"], ["kill", "n1"], ["logs"], ["down"], ["restart", "leader"]):
        ran = command("cluster", *arguments, "--dir", str(tmp_path / "nothing"))
        assert ran.status == 1
        assert ran.err.startswith("error: there is no local cluster in ")
        assert ran.err.count("\n") == 1


def start(*arguments: str) -> subprocess.Popen[bytes]:
    line = [sys.executable, "-m", "kvorum", *arguments]
    return subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


async def test_an_interrupted_up_ends_what_it_has_started(cluster: LocalCluster) -> None:
    up = start("cluster", "up", "--base-port", "0", "--dir", str(cluster.directory))
    await eventually((cluster.directory / FILE_NAME).exists)
    up.send_signal(signal.SIGINT)
    assert up.communicate() == (b"", b"")
    assert up.returncode == 130
    assert nodes_of(cluster.directory) == []
    assert not (cluster.directory / FILE_NAME).exists()


def test_data_commands_find_the_cluster_of_the_current_directory(
    tmp_path: Path, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("KVORUM_TARGET", raising=False)
    monkeypatch.chdir(tmp_path)
    cluster.directory = tmp_path / ".kvorum"
    run("cluster", "up", "--nodes", "1", "--base-port", "0")
    [node] = json.loads(run_process("status", "--json"))["nodes"]
    assert (node["name"], node["role"]) == ("n1", "leader")


# The tests with `lasting` come last, because its nodes use the processor until the file ends.


async def test_a_node_is_in_a_session_of_its_own(lasting: LocalCluster) -> None:
    """Otherwise, closing the terminal or pressing Ctrl-C in it would end the cluster."""
    sessions = {os.getsid(pid) for report in await lasting.status() if (pid := report.pid)}
    assert len(sessions) == 3
    assert os.getsid(0) not in sessions


async def test_up_again_changes_nothing(lasting: LocalCluster) -> None:
    before = lasting.nodes
    assert await lasting.up() == []
    assert await lasting.up(nodes=3, base_port=before[0].port) == []
    assert lasting.nodes == before


async def test_up_starts_what_is_dead_and_leaves_the_rest(lasting: LocalCluster) -> None:
    before = {node.name: node.process for node in lasting.nodes}
    lasting.kill("n2")
    assert await lasting.up() == ["n2"]
    after = {node.name: node.process for node in lasting.nodes}
    assert after["n2"] != before["n2"]
    assert {**after, "n2": None} == {**before, "n2": None}


@pytest.mark.parametrize("asked", [{"nodes": 5}, {"base_port": 1024}])
async def test_up_refuses_to_be_another_cluster(
    lasting: LocalCluster, asked: dict[str, int]
) -> None:
    with pytest.raises(LocalClusterError, match="down --wipe"):
        await lasting.up(nodes=asked.get("nodes"), base_port=asked.get("base_port"))
    assert len(nodes_of(lasting.directory)) == 3


async def test_a_paused_node_is_seen_as_such_and_goes_on(lasting: LocalCluster) -> None:
    follower = next(r.node.name for r in await lasting.status() if not r.leads)
    lasting.pause(follower)
    assert lasting.state(follower) is ProcessState.PAUSED
    report = next(r for r in await lasting.status() if r.node.name == follower)
    assert report.status is None
    assert await lasting.up() == []
    assert lasting.state(follower) is ProcessState.PAUSED
    lasting.resume(follower)
    assert lasting.state(follower) is ProcessState.RUNNING


async def test_unknown_nodes_and_missing_clusters_are_named(
    cluster: LocalCluster, lasting: LocalCluster
) -> None:
    for act in (cluster.kill, cluster.pause, cluster.resume, cluster.state, cluster.log_tail):
        with pytest.raises(NoClusterHere, match="kvorum cluster up"):
            act("n1")
    with pytest.raises(NoClusterHere):
        await cluster.down()
    with pytest.raises(NoClusterHere):
        await cluster.restart("n1")
    assert not cluster.directory.exists()
    with pytest.raises(UnknownNode, match="no node n9; the nodes are n1, n2, n3"):
        lasting.kill("n9")


async def test_two_commands_cannot_start_nodes_at_once(lasting: LocalCluster) -> None:
    with (
        LocalCluster(lasting.directory)._exclusively(),
        pytest.raises(LocalClusterError, match="another command"),
    ):
        await lasting.up()
