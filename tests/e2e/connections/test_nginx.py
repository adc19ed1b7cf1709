"""Tests a cluster behind nginx, which terminates TLS, with the configuration of the manual."""

import asyncio
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import kvorum
from kvorum import DeadlineExceeded, limits
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.processes import free_ports
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import create_certificates

NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
PAGE = Path(__file__).parents[3] / "docs/operations/proxies.md"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.skipif(NGINX is None, reason="the Debian package nginx-light is missing"),
]

PROGRAM = """
import asyncio, sys
import kvorum
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._base.security.connection import Security

async def main(address, ca):
    async with kvorum.open(f"kvorum://{address}", tls=ca, timeout=30) as kv:
        for _ in range(5):
            async with kv.watch("a", keys_only=True) as watch:
                await kv.put("a", "x" * 2_000_000)
                await anext(watch)
    async with ClusterAdmin([address], security=Security.of(ca, None)) as admin:
        for _ in range(3):
            await admin.confirmed_index()
        print(len((await admin.survey(timeout=30)).answers))

asyncio.run(main(*sys.argv[1:]))
"""


@asynccontextmanager
async def nginx(
    cluster: LocalCluster, directory: Path, *, without: str = ""
) -> AsyncIterator[tuple[str, str]]:
    """Yield the address of nginx, and the file of its CA. `without` is a line to leave out."""
    create_certificates(directory)
    [port] = free_ports(1)
    [text] = re.findall(r"^```nginx\n(.*?)^```", PAGE.read_text(), re.M | re.S)
    text = text.replace(without, "").replace("443", f"127.0.0.1:{port}")
    text = re.sub(r"grpc_ssl_.*", "", text).replace("grpcs://", "grpc://")  # nodes without TLS
    text = text.replace("/etc/nginx/proxy", f"{directory}/n1")
    for number, node in enumerate(cluster.nodes, 1):
        text = text.replace(f"h{number}:7100", node.address)
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{kind}_temp_path {directory}/{kind};" for kind in kinds)
    (directory / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {directory}/pid; events {{}}"
        f" http {{ access_log off; {paths} {text} }}"
    )
    process = await asyncio.create_subprocess_exec(
        str(NGINX), "-e", f"{directory}/nginx.log", "-c", f"{directory}/nginx.conf"
    )
    try:
        async with asyncio.timeout(DEADLINE_SECONDS):
            while not (directory / "pid").exists():  # it is written when the port is open
                assert process.returncode is None, (directory / "nginx.log").read_text()
                await asyncio.sleep(0.01)
        yield f"127.0.0.1:{port}", str(directory / "ca.crt")
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def test_a_program_works_and_writes_nothing_to_stderr(
    three_nodes: LocalCluster, tmp_path: Path
) -> None:
    async with nginx(three_nodes, tmp_path) as (address, ca):
        ran = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-c", PROGRAM, address, ca],
            capture_output=True,
            text=True,
            timeout=DEADLINE_SECONDS,
            check=False,
        )
    assert (ran.stdout, ran.stderr) == ("3\n", "")


async def test_the_error_names_the_size_limit(three_nodes: LocalCluster, tmp_path: Path) -> None:
    async with (
        nginx(three_nodes, tmp_path, without="client_max_body_size 0;") as (address, ca),
        kvorum.open(f"kvorum://{address}", tls=ca, timeout=30) as kv,
    ):
        for _ in range(6):  # nginx ends the stream after each MiB
            await kv.atomic().put("a", "x" * (limits.MIB // 2)).add("count", 1).commit()
        assert await kv.add("count", 0) == 6
        with pytest.raises(DeadlineExceeded, match="a proxy may limit the size") as caught:
            await kv.put("a", "x" * (2 * limits.MIB), timeout=4)
    assert "TLS" not in str(caught.value)
