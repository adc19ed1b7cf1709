"""Runs the shell commands that build and start the clients in other languages."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support.eventually import DEADLINE_SECONDS
from tests.support.sources import ROOT

BUILD_SECONDS = 600


def environment() -> dict[str, str]:
    """Environment variables in which `python` is the interpreter of these tests."""
    return os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}


def shell(script: str, directory: Path) -> None:
    done = subprocess.run(
        ["bash", "-ec", script],
        cwd=directory,
        env=environment() | {"KVORUM": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=BUILD_SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@asynccontextmanager
async def running(command: str, directory: Path) -> AsyncIterator[asyncio.StreamReader]:
    """Run the command, and yield its output. Kill all its processes at the end."""
    process = await asyncio.create_subprocess_shell(
        command,
        cwd=directory,
        env=environment(),
        stdout=asyncio.subprocess.PIPE,
        limit=4 << 20,
        start_new_session=True,
    )
    assert process.stdout is not None
    try:
        yield process.stdout
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()  # `wait` would return while the pipe is still open.


async def lines(
    output: asyncio.StreamReader, count: int, seconds: float = DEADLINE_SECONDS
) -> list[str]:
    async with asyncio.timeout(seconds):
        return [(await output.readline()).decode().rstrip("\n") for _ in range(count)]
