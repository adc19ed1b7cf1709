"""Runs the client in examples/java with the commands of its README. Maven downloads gRPC."""

import re
import shutil
from pathlib import Path

import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import secured_node
from tests.support.page_commands import commands_below
from tests.support.shell import BUILD_SECONDS, lines, running, shell

README = "examples/java/README.md"


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.timeout(900)
@pytest.mark.skipif(not shutil.which("mvn"), reason="needs Maven")
async def test_the_client_writes_and_watches_through_failures(
    tmp_path: Path, empty_cluster: LocalCluster
) -> None:
    shell(commands_below("Create the project", README), tmp_path)
    run = commands_below("Run the program", README).strip()

    def command(addresses: str) -> str:
        return re.sub(r"127\.0\.0\.1:\S+", addresses, run)

    await empty_cluster.up(nodes=3, base_port=0)
    addresses = ",".join(node.address for node in empty_cluster.nodes)
    empty_cluster.kill(await empty_cluster.leader())
    async with running(command(addresses), tmp_path) as output:
        # Maven can print a code for the terminal first.
        assert (await lines(output, 1, BUILD_SECONDS))[0].endswith("visits: 1")
        await empty_cluster.up()
        async with kvorum.open(empty_cluster.target, timeout=DEADLINE_SECONDS) as kv:
            for number, node in enumerate(empty_cluster.nodes):  # One of them has the watch.
                await empty_cluster.restart(node.name)
                await kv.put("visits", number)
            in_two_parts = "x" * (3 << 20)
            await kv.put("visits", in_two_parts)
        *small, large = await lines(output, 4)
        assert small == ["PUT 0", "PUT 1", "PUT 2"]
        assert len(large) == len(f'PUT "{in_two_parts}"')

    async with secured_node(tmp_path / "secured") as node:
        shutil.copy(node.certificates.directory / "ca.crt", tmp_path)
        variables = f"KVORUM_TLS_CA=ca.crt KVORUM_TOKEN={node.tokens['administrator']}"
        async with running(f"{variables} {command(node.address)}", tmp_path) as output:
            assert (await lines(output, 1, BUILD_SECONDS))[0].endswith("visits: 1")
