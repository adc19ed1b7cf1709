"""Runs the client in examples/go with the commands of its README, and generates its code.

The tests download the modules of Go, and buf from npm.
"""

import re
import shutil
from pathlib import Path

import pytest
from google.protobuf import json_format
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.rpc import error_details_pb2, status_pb2

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import Stream
from kvorumpb.v1 import kv_pb2
from tests.support.cluster.clusters import LASTING_LEADER
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import secured_node
from tests.support.page_commands import commands_below
from tests.support.shell import BUILD_SECONDS, lines, running, shell
from tools.support.wire_client import WireClient

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[3]
README = (ROOT / "examples/go/README.md").read_text()
PAGE = "proto/writing-a-client.md"


def prepare(directory: Path, readme: str) -> str:
    """Run all commands of a README except the last one, which starts the program. Return it."""
    commands = re.findall(r"^ {4}(.*)$", readme, re.M)
    begin = next(number for number, line in enumerate(commands) if line.startswith("KVORUM="))
    *setup, run = commands[begin:]
    shell("\n".join(setup[1:]), directory)
    return str(run)


@pytest.mark.skipif(not (shutil.which("go") and shutil.which("npm")), reason="needs go and npm")
def test_the_commands_of_the_manual_generate_a_client(tmp_path: Path) -> None:
    prepare(tmp_path, README)
    shell("npm install --prefix . --no-audit --ignore-scripts @bufbuild/buf@1.76.0", tmp_path)
    setup = """
        PATH=$PWD/bin:$PWD/node_modules/.bin:$PATH
        protoc() { python -m grpc_tools.protoc "$@"; }
        rm -r kvorumpb
        buf build $KVORUM/proto
    """
    with_buf, with_protoc = commands_below("Generate a client", PAGE).splitlines()
    for command in (with_buf, with_protoc):
        shell(f"{setup}{command}\ngo build -o program .", tmp_path)


def test_the_declared_imports_agree_with_the_originals(tmp_path: Path) -> None:
    imports = "-I $KVORUM/proto/imports $KVORUM/proto/imports/google/rpc/*.proto"
    shell(f"python -m grpc_tools.protoc -o files {imports}", tmp_path)
    files = FileDescriptorSet.FromString((tmp_path / "files").read_bytes()).file
    for file, module in zip(files, (error_details_pb2, status_pb2), strict=True):
        original = FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb)
        assert file.options.go_package == original.options.go_package
        for message in file.message_type:
            assert re.sub(r" *json_name.*\n", "", str(message)) in map(str, original.message_type)


@pytest.mark.skipif(not shutil.which("go"), reason="needs go")
async def test_a_client_prints_what_its_readme_says_through_failures(
    tmp_path: Path, empty_cluster: LocalCluster
) -> None:
    run = prepare(tmp_path, README)
    await empty_cluster.up(nodes=3, base_port=0)
    addresses = ",".join(node.address for node in empty_cluster.nodes)
    command = re.sub(r"127\.0\.0\.1:\S+", addresses, run)
    assert command != run
    empty_cluster.kill(await empty_cluster.leader())  # at first, there is no leader
    [printed] = re.findall(r"^```text\n(.*?)^```", README, re.M | re.S)
    promised = printed.splitlines()
    async with running(command, tmp_path) as output:
        # The first `go run` compiles gRPC.
        assert await lines(output, len(promised), BUILD_SECONDS) == promised
        await empty_cluster.up()
        for node in empty_cluster.nodes:  # the watch loses its node, whichever it is
            await empty_cluster.restart(node.name)
        in_two_parts = "x" * (3 << 20)
        async with kvorum.open(empty_cluster.target, timeout=DEADLINE_SECONDS) as kv:
            assert [one.value for one in await Stream(kv, "chat:7").last(1)] == ["bye"]
            await kv.put("user:3", "carol")
            await kv.put("user:4", in_two_parts)
        small, large = await lines(output, 2)
        assert small == 'PUT user:3 "carol"'
        assert len(large) == len(f'PUT user:4 "{in_two_parts}"')

    async with secured_node(tmp_path / "secured") as node:
        shutil.copy(node.certificates.directory / "ca.crt", tmp_path)
        command = f"KVORUM_TLS_CA=ca.crt KVORUM_TOKEN={node.tokens['administrator']} {run}"
        command = re.sub(r"127\.0\.0\.1:\S+", node.address, command)
        async with running(command, tmp_path) as output:
            assert await lines(output, len(promised)) == promised


@pytest.mark.skipif(not shutil.which("go"), reason="needs go")
async def test_a_client_takes_the_target_of_python(
    tmp_path: Path, empty_cluster: LocalCluster
) -> None:
    prepare(tmp_path, README)
    shell("go build -o program .", tmp_path)
    await empty_cluster.up(nodes=1, base_port=0)
    target = empty_cluster.target
    for command, expected in {
        "KVORUM_TARGET= ./program": "give a target",
        "./program kvorum://": "lacks an address",
        f"./program {target}/shop": 'remove the namespace "shop"',
        f"./program {target}": '"ann"',
        f"KVORUM_TARGET={target},{empty_cluster.nodes[0].address}/ ./program": '"ann"',
    }.items():
        async with running(f"{command} 2>&1; sleep {BUILD_SECONDS}", tmp_path) as output:
            assert expected in (await lines(output, 1))[0]


async def test_the_requests_of_the_readme(empty_cluster: LocalCluster) -> None:
    """Send the JSON of the commands without grpcurl, whose build takes minutes."""
    commands = commands_below("From another language", "README.md")
    calls = re.findall(r"-d '(.*)' \S+ kvorumpb\.v1\.KV/(\w+)", commands)
    await empty_cluster.up(base_port=0, flags=LASTING_LEADER)  # The commands do not retry.
    for (text, method), node in zip(calls, empty_cluster.nodes[:2], strict=True):
        request = json_format.Parse(text, getattr(kv_pb2, f"{method}Request")())
        async with WireClient(node.address) as client:
            reply = await client.kv(request, seconds=DEADLINE_SECONDS)
    assert (request.key, reply.record.value) == (b"age", b"42")
