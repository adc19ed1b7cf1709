"""Tests changes of the members under load: no write fails or is lost."""

import asyncio
import json
import signal
from pathlib import Path

import pytest

import kvorum
from kvorum import KV
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.processes import free_ports
from kvorum_node.process.server import NOT_TO_BE_RESTARTED
from kvorumpb.v1 import cluster_pb2
from tests.support import command_line
from tests.support.cluster.clusters import LASTING_LEADER
from tests.support.cluster.node_processes import nodes_of
from tests.support.cluster.workload import (
    Workload,
    agreed_content,
    assert_nothing_lost,
    followers,
    leader_view,
    let_lead,
    until,
)
from tests.support.eventually import DEADLINE_SECONDS
from tools.support import shell

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]


def ignore(member: cluster_pb2.Member, lag: int) -> None:
    """Ignore the progress of a new node."""


async def member(*arguments: str) -> command_line.Ran:
    """Run `kvorum member` in a thread, which costs much less than a new process."""
    return await asyncio.to_thread(command_line.kvorum, "member", *arguments)


def names(cluster: LocalCluster) -> list[str]:
    return [node.name for node in cluster.nodes]


async def kinds(cluster: LocalCluster) -> dict[str, str]:
    """The names and kinds of the members, as the leader reports them."""
    kind = cluster_pb2.Member.Kind
    return {one.name: kind.Name(one.kind) for one in (await leader_view(cluster)).members}


async def test_every_member_is_replaced_and_the_client_finds_the_new_ones(
    three_nodes: LocalCluster, kv: KV
) -> None:
    """The client was opened with the addresses of n1, n2 and n3, which are all removed."""
    await let_lead(three_nodes, "n1")
    async with Workload(kv, bursts=True) as work:
        for name in ("n4", "n5"):
            assert await three_nodes.add(ignore) == name
            await work.progress()
        assert list((await kinds(three_nodes)).values()) == ["VOTER"] * 5

        assert await three_nodes.remove("n2")
        await work.progress()
        log_file = three_nodes.node("n1").log_file
        assert await three_nodes.remove("n1", keep_data=True)  # the leader lets another node lead
        assert "n1 stops: n1 was removed from the cluster" in log_file.read_text()
        await work.progress()
        assert await kinds(three_nodes) == dict.fromkeys(("n3", "n4", "n5"), "VOTER")

        await three_nodes.add(ignore)
        assert await three_nodes.remove("n3")
        await work.progress()
    assert work.kinds_of_failure == {}
    assert names(three_nodes) == ["n4", "n5", "n6"]
    await assert_nothing_lost(three_nodes, work)
    await three_nodes.down()
    assert await three_nodes.up() == ["n4", "n5", "n6"]
    assert await kinds(three_nodes) == dict.fromkeys(("n4", "n5", "n6"), "VOTER")
    await assert_nothing_lost(three_nodes, work)


async def test_a_new_member_gets_what_the_log_has_left_behind(
    empty_cluster: LocalCluster,
) -> None:
    """The same applies to a member that was down while the log was truncated."""
    await empty_cluster.up(nodes=3, base_port=0, flags=["--log-max-bytes", "65536"])
    async with kvorum.open(empty_cluster.target, timeout=15) as kv:
        away = (await followers(empty_cluster))[0].name
        empty_cluster.kill(away)
        async with Workload(kv, padding_bytes=2000) as work:
            await work.progress(500)
        assert work.kinds_of_failure == {}
        assert await empty_cluster.add(ignore) == "n4"
        await empty_cluster.restart(away)
        await assert_nothing_lost(empty_cluster, work)
    async with ClusterAdmin() as admin:
        for name in ("n4", away):
            status = await admin.status(empty_cluster.node(name).address)
            assert status.first_index > 1  # it has received a snapshot instead of the first entries
    log = empty_cluster.node("n4").log_file.read_text()
    assert "snapshot" in log


async def test_a_removed_node_that_did_not_hear_of_it_disturbs_nobody(
    cluster: LocalCluster,
) -> None:
    await cluster.up(nodes=3, base_port=0, flags=LASTING_LEADER)
    victim = (await followers(cluster))[0]
    await agreed_content(cluster)  # the node knows that it is a member
    cluster.kill(victim.name)
    assert await cluster.remove(victim.name, keep_data=True)
    before = await leader_view(cluster)
    for _ in range(2):  # the second start must have the same result
        ran = await shell.run(
            *("node", victim.name, "--data-dir", str(victim.data_dir), "--listen", victim.address)
        )
        assert ran.returncode == NOT_TO_BE_RESTARTED
        assert "Its data directory can be deleted" in ran.stderr
    after = await leader_view(cluster)
    assert (after.name, after.term) == (before.name, before.term)
    async with kvorum.open(cluster.target, timeout=DEADLINE_SECONDS) as kv:
        assert await kv.add("k") == 1


async def test_a_change_that_would_leave_no_majority_needs_force(
    three_nodes: LocalCluster, kv: KV
) -> None:
    dead, alive = (node.name for node in await followers(three_nodes))
    three_nodes.kill(dead)

    async def is_noticed() -> bool:
        view = await leader_view(three_nodes)
        return not next(one.active for one in view.members if one.name == dead)

    await until(is_noticed)
    target = ("--target", three_nodes.target)
    ran = await shell.run("member", "remove", alive, *target)
    assert (ran.returncode, ran.stdout) == (1, "")
    assert f"{dead} cannot be reached now" in ran.stderr
    assert "With --force, the change starts anyway" in ran.stderr
    assert alive in await kinds(three_nodes)

    forced = asyncio.create_task(three_nodes.remove(alive, force=True))

    async def is_begun() -> bool:
        """Any node is asked, because the leader loses its majority and resigns."""
        views = [report.status for report in await three_nodes.status() if report.status]
        members = [(one.name, one.kind) for view in views for one in view.members]
        return (alive, cluster_pb2.Member.OUTGOING) in members

    await until(is_begun)
    assert not forced.done()  # the majority of the new voters includes the dead node
    restarted = shell.start(start_again(three_nodes, dead))
    try:
        assert await forced
        assert alive not in await kinds(three_nodes)
        assert await kv.add("k") == 1
    finally:
        restarted.terminate()
        restarted.communicate(timeout=shell.END_SECONDS)


def start_again(cluster: LocalCluster, name: str) -> list[str]:
    """A command that starts the node while another command has locked the local cluster."""
    node = cluster.node(name)
    return ["node", name, "--data-dir", str(node.data_dir), "--listen", node.address]


async def test_the_commands_as_a_person_gives_them(
    three_nodes: LocalCluster, tmp_path: Path
) -> None:
    """Add a member, start it with the printed command, promote, list and remove it."""
    target = ("--target", f"kvorum://{three_nodes.nodes[0].address}")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    out = (await member("add", address, "--learner", *target)).out
    assert "n4 is a member. It remains a learner until you promote it" in out
    ran = await member("promote", "n4", *target)
    assert ran.status == 1
    assert "n4 has not received any log entries yet: start it first" in ran.err
    [line] = [line.strip() for line in out.splitlines() if "kvorum node" in line]
    arguments = line.replace("./n4", str(tmp_path / "n4")).split()[1:]

    process = shell.start(arguments)
    try:

        async def is_promoted() -> bool:
            return (await member("promote", "n4", *target)).status == 0

        await until(is_promoted)
        listed = json.loads((await member("list", "--json", *target)).out)
        [row] = [row for row in listed["members"] if row["name"] == "n4"]
        assert (row["kind"], row["address"], row["active"]) == ("voter", address, True)
        assert listed["leader"] in names(three_nodes)
        removed = await shell.output("member", "remove", "n4", *target)
        assert removed == "n4 was removed; you can delete its data directory\n"
        _, said = await asyncio.to_thread(process.communicate, timeout=shell.END_SECONDS)
    finally:
        process.kill()
        process.wait()
    assert process.returncode == NOT_TO_BE_RESTARTED
    assert "n4 stops: n4 was removed from the cluster" in said.splitlines()[-1]
    again = await member("remove", "n4", *target)
    assert (again.status, again.err) == (1, "error: n4 is not a member\n")
    assert nodes_of(tmp_path / "n4") == []
    await agreed_content(three_nodes)
    three_nodes.kill_all()  # the next test expects a cluster that has never used the name n4


async def test_an_interrupted_wait_leaves_the_change_as_it_is(cluster: LocalCluster) -> None:
    await cluster.up(nodes=1, base_port=0)
    target = ("--target", cluster.target)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    waiting = shell.start(["member", "add", address, "--wait", *target])
    assert waiting.stdout is not None
    name, told = (await asyncio.to_thread(waiting.stdout.readline)).split(maxsplit=1)
    assert told.startswith("is a member")
    listed = (await member("list", *target)).out
    assert "learner, joining waiting to be started" in listed
    waiting.send_signal(signal.SIGINT)
    _, said = await asyncio.to_thread(waiting.communicate, timeout=shell.END_SECONDS)
    assert waiting.returncode == 130
    assert said.startswith(f"{name} is a member, waiting to be started: `kvorum member list`")
    assert (await kinds(cluster))[name] == "LEARNER"


async def test_a_node_joins_no_cluster_but_its_own(cluster: LocalCluster, tmp_path: Path) -> None:
    await cluster.up(nodes=1, base_port=0)
    other = LocalCluster(tmp_path / "other")
    try:
        await other.up(nodes=1, base_port=0)
        address = f"127.0.0.1:{free_ports(1)[0]}"
        own, foreign = cluster.nodes[0].address, other.nodes[0].address
        async with ClusterAdmin([own]) as admin:
            name = await admin.add_member(address)
        for join, status, message in (
            (foreign, NOT_TO_BE_RESTARTED, f"{name} is not a member of the cluster"),
            (f"{own},{foreign}", 1, "the addresses belong to different clusters"),
        ):
            ran = await shell.run(
                *("node", name, "--data-dir", str(tmp_path / name)),
                *("--listen", address, "--join", join),
            )
            assert ran.returncode == status
            assert message in ran.stderr
        assert not (tmp_path / name).exists()
    finally:
        other.kill_all()
