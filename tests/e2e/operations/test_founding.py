"""Nodes with the setting bootstrap_nodes create one cluster, and never a second one."""

import asyncio
import shutil
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import pytest

import kvorum
from kvorum._base.security.certificates import CertificateDirectory, Kind
from kvorum._base.security.connection import Security
from kvorum._base.security.tls import TLS
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import Unauthenticated
from kvorum_node.storage.data_directory import stored_identity
from tests.support import command_line
from tests.support.cluster.workload import until
from tests.support.node.nameless import Nameless
from tests.support.node.secured import Certificates
from tools.support.port_forwards import Link

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

type Make = Callable[..., list[Nameless]]

IMPORTS = """
import asyncio, os, signal, time
from kvorum_node.bootstrap import new_cluster
from kvorum_node.namespaces.balancer import Balancer
from kvorum_node.process import server
from kvorum_node.storage.data_directory import DataDirectory
"""
WITHOUT_MOVES = f"{IMPORTS}Balancer.run = lambda _: asyncio.sleep(600)"


def crash_at(function: str) -> str:
    """Code that kills a node when it calls the function."""
    return f"{IMPORTS}{function} = lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL)"


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Make]:
    """Prepares nodes with the same settings. Like pods, they differ in their hosts."""
    made: list[Nameless] = []
    ports = iter(free_ports(6))

    def make(count: int, **settings: object) -> list[Nameless]:
        port, peer_port, admin_port = next(ports), next(ports), next(ports)
        hosts = [f"127.0.0.{number + 1}" for number in range(count)]
        listed = ",".join(f"{host}:{port}" for host in hosts)
        for host in hosts:
            own = {"bootstrap_nodes": listed, "admin_listen": f"{host}:{admin_port}", **settings}
            own["peer_port"] = peer_port
            made.append(Nameless(tmp_path / f"pod{len(made)}", listed, f"{host}:{port}", own))
        return made[-count:]

    yield make
    for node in made:
        node.kill()


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    files = CertificateDirectory(tmp_path / "certs")
    files.create_ca()
    files.issue("n1", Kind.NODE, ["127.0.0.1", "127.0.0.2", "127.0.0.3"])
    return Certificates(tmp_path / "certs")


async def until_probe(node: Nameless, reason: str = "") -> None:
    """Wait until /readyz has this reason, or without a reason, until the node is ready."""
    async with httpx.AsyncClient(trust_env=False) as client:

        async def matches() -> bool:
            try:
                response = await client.get(f"http://{node.settings['admin_listen']}/readyz")
            except httpx.TransportError:
                return False
            return reason in response.text if reason else response.is_success

        try:
            await until(matches)
        except TimeoutError:
            raise AssertionError(node.log_file.read_text("utf-8")) from None


def tls_of(node: Nameless) -> TLS | None:
    files = {name: node.settings.get(f"tls_{name}") for name in ("ca", "cert", "key")}
    return TLS(**files, port=node.settings["peer_port"]) if files["ca"] else None


def cluster_of(node: Nameless) -> str | None:
    identity = stored_identity(node.directory)
    return None if identity is None else identity.cluster_id


async def until_one_cluster(*nodes: Nameless) -> str | None:
    """Wait until the nodes are ready, and the members no longer change. Returns the cluster."""
    for node in nodes:
        await until_probe(node)
    async with ClusterAdmin([nodes[0].address], security=Security(tls_of(nodes[0]))) as admin:

        async def is_settled() -> bool:
            view = (await admin.survey()).led_view
            return view is not None and not view.members_changing

        await until(is_settled)
    [cluster] = set(map(cluster_of, nodes))
    return cluster


async def until_blocked(first: Nameless, reason: str) -> None:
    await until_probe(first, reason)
    await first.says(reason)
    assert cluster_of(first) is None


def lose_volume(node: Nameless) -> None:
    node.kill()
    shutil.rmtree(node.directory)


async def assert_access_control(nodes: list[Nameless], certificates: Certificates) -> None:
    """Each node refuses strangers, and the certificate of the nodes can add the first user."""
    async with ClusterAdmin(security=Security(certificates.tls())) as stranger:
        for node in nodes:
            with pytest.raises(Unauthenticated):
                await stranger.status(node.address, timeout=60)
    first = nodes[0]
    async with AccessAdmin([first.address], security=Security(tls_of(first))) as admin:
        await admin.put_role("web", write=[""])
        await admin.put_user("shop", roles=["web"])
        token = await admin.add_token("shop")
    async with kvorum.open(first.address, tls=certificates.tls(), token=token) as kv:
        assert await kv.add("visits") == 1


async def test_the_cluster_needs_all_nodes_and_begins_with_access_control(
    make: Make, certificates: Certificates
) -> None:
    first, second, third = nodes = make(3, bootstrap_access_control=True, **certificates.settings())
    first.start()
    second.start(before=crash_at("server._open_node"))
    await until_blocked(first, f"but {third.address} has not confirmed")
    await until_blocked(second, f"Only {first.address} can create one")
    third.start(before=crash_at("DataDirectory.finish_creation"))
    assert [await second.ended(), await third.ended()] == [-signal.SIGKILL] * 2
    await until_probe(first, "the cluster has only one voter")
    second.start()
    third.start()
    await until_one_cluster(*nodes)
    await assert_access_control(nodes, certificates)


async def test_lost_volumes_do_not_lead_to_a_second_cluster(make: Make) -> None:
    first, second, third = nodes = make(3)
    for node in nodes:
        node.start()
    cluster = await until_one_cluster(*nodes)
    async with kvorum.open(first.address) as kv:
        await kv.add("kept")

    # The others accept connections, but do not answer.
    lose_volume(first)
    for node in (second, third):
        node.send(signal.SIGSTOP)
    first.start()
    await until_blocked(first, f"but {second.address} has not confirmed")
    for node in (second, third):
        node.send(signal.SIGCONT)
    assert await until_one_cluster(*nodes) == cluster
    async with kvorum.open(first.address) as kv:
        assert await kv.add("kept") == 2

    # A majority is empty, and the last copy is on a node that was added after the list was written.
    for node in (first, second):
        lose_volume(node)
        node.settings["bootstrap_nodes"] = f"{first.address},{second.address}"
    third.kill()
    first.start()
    second.start()
    await until_blocked(first, f"but {third.address} has not confirmed")
    third.start()
    await until_blocked(first, "no node leads")


async def test_a_node_behind_a_partition_joins_the_cluster_that_serves_meanwhile(
    make: Make,
) -> None:
    [existing], [first] = make(1), make(1)
    port = first.settings["peer_port"]  # free, because nodes on one host cannot use a peer port
    first.settings["peer_port"] = existing.settings["peer_port"] = 0
    existing.start()
    cluster = await until_one_cluster(existing)
    async with Link(port, int(existing.address.rpartition(":")[2])) as link:
        await link.cut()
        first.join += f",127.0.0.1:{link.port}"
        first.start()
        await until_blocked(first, f"but 127.0.0.1:{link.port} has not confirmed")
        link.heal()
        assert await until_one_cluster(existing, first) == cluster


async def test_the_first_volume_is_lost_while_another_node_joins(make: Make) -> None:
    first, second = make(2)
    first.start()
    second.start(before=f"{IMPORTS}server._open_node = lambda *_: time.sleep(600)")
    await second.says("joins the cluster")
    lost = cluster_of(first)
    lose_volume(first)
    first.start()
    await until_blocked(first, f"but {second.address} has not confirmed")

    # The second node has stored nothing, so the old cluster ends with its process.
    second.kill()
    second.start(before=crash_at("server.Ports"))
    await second.ended()
    assert cluster_of(first) == cluster_of(second) != lost

    # Now it has an identity, although it has not received any data.
    lose_volume(first)
    second.start()
    first.start()
    await until_blocked(first, "no node leads")


async def test_an_answer_from_another_node_does_not_count(make: Make) -> None:
    """Like an outdated DNS answer, the address of the third node leads to the second one."""
    first, second, third = make(3)
    second.settings["listen"] = third.address
    second.settings["advertise"] = second.address
    first.settings["bootstrap_nodes"] = first.join = f"{first.address},{third.address}"
    first.start()
    second.start()
    await until_blocked(first, f"but {third.address} leads to the node {second.address}")


async def save_backup(node: Nameless, path: Path) -> None:
    """Save a cluster without access control, which has the key `saved` in the namespace `shop`."""
    node.start()
    await until_probe(node)
    for command in (
        "namespace create shop",
        "put saved 42 --namespace shop",
        f"snapshot save {path}",
    ):
        ran = await asyncio.to_thread(
            command_line.kvorum, *command.split(), "--target", node.address
        )
        assert ran.status == 0, ran.err
    node.kill()


async def test_a_restore_is_complete_or_begins_again(
    make: Make, certificates: Certificates, tmp_path: Path
) -> None:
    saved, cut, backup = tmp_path / "saved", tmp_path / "cut", tmp_path / "backup"
    await save_backup(*make(1), saved)
    first, second = nodes = make(
        2,
        bootstrap_snapshot=backup,
        bootstrap_first_revision=5000,
        bootstrap_reset_clock=True,
        bootstrap_access_control=True,
        **certificates.settings(),
    )
    first.start()
    second.start(before=WITHOUT_MOVES)
    await until_blocked(first, f"cannot be restored from {backup}: No such file")
    cut.write_bytes(saved.read_bytes()[:-1])
    cut.rename(backup)
    assert await first.ended() == 1
    await first.says("is incomplete")

    saved.rename(backup)
    endless = "lambda _, __, report, ___: [report(time.sleep(0.1)) for _ in range(6000)]"
    first.start(before=f"{IMPORTS}new_cluster._write_files = {endless}")
    await until_probe(first, f"creates the cluster from {backup}")
    assert await first.end() == 0
    for function in ("new_cluster._adopt", "DataDirectory.finish_creation", "server._open_node"):
        assert cluster_of(first) is None
        first.start(before=crash_at(function))
        assert await first.ended() == -signal.SIGKILL

    cluster = cluster_of(first)
    backup.unlink()
    first.start(before=WITHOUT_MOVES)
    for node in nodes:
        await until_probe(node, "only one node has a copy of shop")
    for node in nodes:
        node.kill()
        node.start()
    assert await until_one_cluster(*nodes) == cluster
    await assert_access_control(nodes, certificates)
    async with kvorum.open(second.address, tls=tls_of(second), namespace="shop") as kv:
        assert await kv.add("saved") == 43
        assert await kv.revision() == 5001
