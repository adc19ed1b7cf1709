"""Runs the example application as a separate process, on a free port."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import psutil

from kvorum._programs.local_cluster.processes import free_ports

ROOT = Path(__file__).parents[3]
START_SECONDS = 60


@contextlib.asynccontextmanager
async def running_shop(target: str | None, log: Path, *options: str) -> AsyncIterator[str]:
    """Run `python -m examples.shop`, and yield its address.

    Check that one Ctrl-C ends all its processes without errors.
    """
    [port] = free_ports(1)
    environment = {name: text for name, text in os.environ.items() if name != "KVORUM_TARGET"}
    if target is not None:
        environment["KVORUM_TARGET"] = target
    with log.open("wb") as output:
        process = subprocess.Popen(  # noqa: ASYNC220 - starting it does not block
            [sys.executable, "-m", "examples.shop", "--port", str(port), *options],
            cwd=ROOT,
            env=environment,
            stdout=output,
            stderr=output,
            process_group=0,
        )
    children = []
    try:
        address = f"http://127.0.0.1:{port}"
        await _answers(address, process, log)
        children = psutil.Process(process.pid).children(recursive=True)
        yield address
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGINT)
        try:
            ended = await asyncio.to_thread(process.wait, 20)
        except subprocess.TimeoutExpired:
            process.kill()
            ended = process.wait()
    text = log.read_text()  # noqa: ASYNC240 - the file is short
    assert ended == 0, text
    assert "Traceback" not in text, text
    assert [child for child in children if child.is_running()] == []


async def _answers(address: str, process: subprocess.Popen[bytes], log: Path) -> None:
    async with asyncio.timeout(START_SECONDS), httpx.AsyncClient() as client:
        while True:
            assert process.poll() is None, log.read_text()  # noqa: ASYNC240 - as above
            try:
                await client.get(f"{address}/static/shop.css")
            except httpx.TransportError:
                await asyncio.sleep(0.05)
            else:
                return
