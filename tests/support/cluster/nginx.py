"""nginx in front of a cluster, with the configuration of the manual."""

import asyncio
import re
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.processes import free_ports
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import create_certificates
from tests.support.sources import ROOT

NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
PAGE = ROOT / "docs/operations/proxies.md"

needs_nginx = pytest.mark.skipif(NGINX is None, reason="the Debian package nginx-light is missing")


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
