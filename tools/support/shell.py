"""Runs `kvorum` commands as separate processes, without blocking the event loop."""

import asyncio
import subprocess
import sys
from collections.abc import Sequence

END_SECONDS = 60


def command(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "kvorum", *arguments]


async def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the command, and wait until it ends."""
    return await asyncio.to_thread(
        subprocess.run,
        command(*arguments),
        capture_output=True,
        text=True,
        timeout=END_SECONDS,
        check=False,
    )


async def output(*arguments: str) -> str:
    """Run a command that must succeed, and return its output."""
    ran = await run(*arguments)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def start(arguments: Sequence[str]) -> subprocess.Popen[str]:
    """Start the command. The caller must end it."""
    return subprocess.Popen(
        command(*arguments), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )


async def pipe(first: Sequence[str], second: Sequence[str]) -> str:
    """Pass the output of the first command to the second one, and return the output of the second.

    Both commands must succeed.
    """

    def run_both() -> str:
        with subprocess.Popen(first, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as source:
            ran = subprocess.run(
                second,
                stdin=source.stdout,
                capture_output=True,
                text=True,
                timeout=END_SECONDS,
                check=False,
            )
            assert source.stderr is not None
            said = source.stderr.read().decode()
        assert source.returncode == 0, said
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    return await asyncio.to_thread(run_both)
