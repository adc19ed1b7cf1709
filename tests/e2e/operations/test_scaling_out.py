"""An application moves to six nodes with the commands and the code of the page on sizing."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from textwrap import dedent
from threading import Event
from typing import Any

import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support import command_line
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.pages import ROOT, commands_of

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

PAGE = "docs/operations/scaling-out.md"


def run(*commands: str) -> None:
    for command in commands:
        ran = command_line.kvorum(*command.split())
        assert ran.status == 0, ran.err


def program(kv: kvorum.SyncKV, code: str) -> dict[str, Any]:
    exec(code, names := {"kv": kv})
    return names


def in_default(code: str) -> str:
    return re.sub(r'\.namespace\("\w+"\)', "", code)


@contextmanager
def serving(worker: dict[str, Any], token: str, served: list[int]) -> Iterator[None]:
    """Make web requests during the block. Each one must succeed."""
    stop = Event()

    def request() -> None:
        worker["limiter"].check(worker["sessions"].refresh(token).user)
        worker["pages"].get_or_compute("home", lambda: "<html>")
        served.append(worker["views"].add())

    def serve() -> None:
        while not stop.wait(0.05):
            request()

    request()
    with ThreadPoolExecutor(1) as thread:
        requests = thread.submit(serve)
        try:
            yield
        finally:
            stop.set()
        requests.result()


def test_no_request_fails_and_no_count_or_session_is_lost(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    *grow, export, import_, delete = commands_of(PAGE)
    blocks = re.findall(r"```python\n(.*?) *```", (ROOT / PAGE).read_text(), re.S)
    patterns, after_deploy, sessions = map(dedent, blocks)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVORUM_CLUSTER_DIR", str(cluster.directory))
    run("cluster up --base-port 0")
    with kvorum.open_sync(cluster.target, timeout=DEADLINE_SECONDS) as kv:
        old, served = program(kv, in_default(patterns + sessions)), list[int]()
        token, _ = old["sessions"].create("ann", data={"cart": 3})
        with serving(old, token, served):
            run(*grow)

        new = program(kv, patterns + in_default(sessions))
        with serving(new, token, served):
            with serving(old, token, served):
                new["pages"].set("price", 5, tags=["prices"])
                old["pages"].invalidate("prices")
            assert new["pages"].get("price") == 5
            exec(after_deploy, new)
            assert new["pages"].get("price") is None

        run(export, import_)
        last = program(kv, patterns + sessions)
        with serving(last, token, served):
            run(delete)
        assert last["views"].get() == len(served)
        assert last["sessions"].get(token).data == {"cart": 3}
        assert len(last["sessions"].of_user("ann")) == 1
        assert old["sessions"].get(token) is None
