"""Runs a real web server, and sends requests to its workers."""

import os
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx

from tests.support.eventually import DEADLINE_SECONDS

ROOT = Path(__file__).parents[3]

NO_AUTHORITIES = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""For clients without TLS. httpx would load all certificate authorities for each client."""


@contextmanager
def running(command: str, target: str, log: Path) -> Iterator[str]:
    """Run the server, and yield its address. Check that it shuts down without errors."""
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("wb") as output:
        address = f"http://127.0.0.1:{listener.getsockname()[1]}"
        program, *arguments = command.format(fd=listener.fileno()).split()
        process = subprocess.Popen(
            [Path(sys.executable).parent / program, *arguments],
            cwd=ROOT,
            # gunicorn creates a control socket in one of these directories.
            env=os.environ
            | {"KVORUM_TARGET": target}
            | dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(log.parent)),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
    try:
        yield address
        process.terminate()
        assert process.wait(DEADLINE_SECONDS) == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(log.read_text())  # pytest shows it if the test fails
    for sign in (
        "Traceback",
        "Exception",
        "Error in",
        "SIGABRT",
        "SIGKILL",
        "SIGSEGV",
        "Segmentation",
        "NO MERCY",
    ):
        assert sign not in log.read_text()


def new_browser() -> httpx.AsyncClient:
    """Each request has a new connection, which any worker can accept."""
    return httpx.AsyncClient(
        headers={"Connection": "close"},
        timeout=DEADLINE_SECONDS,
        trust_env=False,
        verify=NO_AUTHORITIES,
    )
