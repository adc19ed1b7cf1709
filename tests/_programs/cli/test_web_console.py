"""`kvorum console` as a process: its address, the browser, a busy port, and its end."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import psutil
import pytest

from kvorum import open_sync
from kvorum._programs.cli.data import web_console
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import InvalidArgument
from tests.support.command_line import kvorum
from tests.support.polling import wait_for


@contextmanager
def running(*options: str, **variables: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [sys.executable, "-m", "kvorum", "console", "--port", "0", *options],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=os.environ | variables,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def get(url: str) -> httpx.Response:
    return httpx.get(url, follow_redirects=True, trust_env=False, timeout=30)


@pytest.mark.slow
def test_the_console_listens_on_loopback_opens_a_browser_and_ends_at_ctrl_c(tmp_path: Path) -> None:
    open_sync(tmp_path / "data").close()
    browser, opened = tmp_path / "browser", tmp_path / "opened"
    browser.write_text(f'#!/bin/sh\necho "$1" > {opened}.part && mv {opened}.part {opened}\n')
    browser.chmod(0o700)
    with running("--target", str(tmp_path / "data"), BROWSER=str(browser)) as process:
        url = process.stdout.readline().strip()
        token = re.fullmatch(r"http://127\.0\.0\.1:\d+/\?token=([\w-]{32})", url)[1]
        sockets = psutil.Process(process.pid).net_connections("tcp")
        assert {one.laddr.ip for one in sockets} == {"127.0.0.1"}
        assert "The data is in a directory" in get(url).text
        wait_for(opened.exists)
        assert token not in opened.read_text()
        assert get(opened.read_text().strip()).status_code == 200
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=30)
    assert (process.returncode, out) == (0, "")
    assert err == f"The console for {tmp_path / 'data'} runs until Ctrl-C:\n"


@pytest.mark.slow
def test_the_console_starts_without_nodes_and_ends_at_sigterm_during_a_request() -> None:
    target = f"127.0.0.1:{free_ports(1)[0]}"
    options = ("--target", target, "--timeout", "5m", "--json", "--read-only", "--no-browser")
    with running(*options) as process, httpx.Client(trust_env=False, timeout=30) as client:
        said = json.loads(process.stdout.readline())
        assert (said["target"], said["read_only"]) == (f"kvorum://{target}", True)
        page = client.get(said["url"], follow_redirects=True)
        assert "No node answers" in page.text
        with pytest.raises(httpx.ReadTimeout):
            client.get(page.url.join("/queues"), timeout=0.3)
        process.terminate()
        _, err = process.communicate(timeout=30)
    assert (process.returncode, err) == (0, "warning: no node answers\n")


def test_a_busy_port_is_an_error_unless_it_is_the_default(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        ran = kvorum("console", "--target", "memory:", "--port", str(port))
        assert (ran.status, f"port {port} is in use" in ran.err) == (1, True)
        monkeypatch.setattr(web_console, "DEFAULT_PORT", port)
        with web_console._listen("127.0.0.1", None) as other:
            assert other.getsockname()[1] != port


def test_other_machines_need_insecure(monkeypatch: pytest.MonkeyPatch) -> None:
    def listen(host: str, _: int) -> None:
        raise InvalidArgument(f"listening on {host}")

    monkeypatch.setattr(web_console, "_listen", listen)
    command = ("console", "--target=memory:", "--host=0.0.0.0")
    assert "--insecure" in kvorum(*command).err
    assert "listening on 0.0.0.0" in kvorum(*command, "--insecure").err
