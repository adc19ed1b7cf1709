"""How long the scripts wait, with a simulated clock and a simulated kubectl."""

import json
import os
import pty
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvorum._programs.monitoring.transfers import describe
from kvorumpb.v1.cluster_pb2 import TransferStatus
from tests.support.command_line import rest_of_terminal
from tests.support.deploy.manifests import KUBERNETES
from tests.support.transfers import refused, sending

pytestmark = pytest.mark.slow

HOUR = 3600
PROGRAMS = {
    "date": "cat now",
    "sleep": "echo $(($(cat now) + 100)) >now",
    # The scripts ask hundreds of times, so Python starts only once for each state of the cluster.
    "python": f"""
        now=$(cat now)
        file=$3.$((now < VOTER_AT)).$((now < REPORTED_UNTIL))
        [ -e $file ] || {sys.executable} -IS "$@" >$file
        cat $file
    """,
    "kvorum": """
        now=$(cat now)
        case $1 in
        member) if [ $now -lt $VOTER_AT ]; then cat learner; else cat voter; fi ;;
        status) if [ $now -lt $REPORTED_UNTIL ]; then cat status; else echo '{}'; fi ;;
        esac
    """,
    "kubectl": """
        now=$(cat now)
        case $* in
        exec*'python -c'*) shift 5; exec "$@" ;;
        *metadata.namespace*) echo 'a 1' ;;
        *--dry-run*) echo 1 ;;
        *availableReplicas* | *updatedReplicas*) echo 1 ;;
        'rollout status'*)
            [ $now != "$ERROR_AT" ] || { echo 'error: no permission' >&2; exit 1; }
            echo 'Waiting for 1 pods'; [ $now -ge $READY_AT ] ;;
        esac
    """,
}


@dataclass
class Ended:
    status: int
    err: str
    at: int


def run(
    folder: Path,
    call: str,
    transfer: TransferStatus,
    *,
    reported_until: int = 3 * HOUR,
    stderr: int = subprocess.PIPE,
    **variables: str,
) -> Ended:
    """The node n4 needs three hours: to become ready in an update, and otherwise a voter."""
    for name, text in PROGRAMS.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)
    (folder / "now").write_text("0")
    for kind in ("learner", "voter"):
        member = {"name": "n4", "address": "kvorum-0.kvorum-peers.a.svc:7100", "kind": kind}
        listing = {"leader": "n1", "members": [member | {"role": "follower"}]}
        (folder / kind).write_text(json.dumps(listing))
    (folder / "status").write_text(json.dumps({"transfers": [describe(transfer)]}))
    script, argument = call.split()
    variables |= {
        "PATH": f"{folder}:{os.defpath}",
        "VOTER_AT": str(0 if script == "update.sh" else 3 * HOUR),
        "READY_AT": str(3 * HOUR),
        "REPORTED_UNTIL": str(reported_until),
    }
    command = [KUBERNETES / script, argument]
    ran = subprocess.run(
        command, cwd=folder, env=variables, stderr=stderr, text=True, check=False, timeout=120
    )
    return Ended(ran.returncode, ran.stderr, int((folder / "now").read_text()))


scripts = pytest.mark.parametrize("call", ["scale-up.sh 1", "update.sh ."])


@scripts
def test_a_script_waits_while_a_transfer_advances(tmp_path: Path, call: str) -> None:
    ended = run(tmp_path, call, sending())
    assert (ended.status, ended.at) == (0, 3 * HOUR), ended.err
    assert "MiB" not in ended.err


@scripts
@pytest.mark.parametrize(("reported_until", "failure_at"), [(0, 1800), (900, 1800), (HOUR, 3800)])
def test_a_script_fails_without_progress(
    tmp_path: Path, call: str, reported_until: int, failure_at: int
) -> None:
    ended = run(tmp_path, call, sending(), reported_until=reported_until)
    assert (ended.status, ended.at) == (1, failure_at)
    assert "TIMEOUT_SECONDS" in ended.err


@scripts
def test_a_given_timeout_is_a_fixed_limit(tmp_path: Path, call: str) -> None:
    ended = run(tmp_path, call, sending(), TIMEOUT_SECONDS="600")
    assert (ended.status, ended.at) == (1, 600)


@scripts
def test_an_obstacle_is_explained_once(tmp_path: Path, call: str) -> None:
    ended = run(tmp_path, call, refused(reason="the disk: it is full"))
    assert (ended.status, ended.at) == (1, 1800)
    text = "n4 cannot catch up in shop: the disk: it is full. Enlarge the disk\n"
    assert ended.err.count(text) == 1


def test_a_transfer_to_another_member_is_no_progress_of_a_new_node(tmp_path: Path) -> None:
    assert run(tmp_path, "scale-up.sh 1", sending(member="n2")).at == 1800


@pytest.mark.parametrize(
    ("transfer", "line"),
    [
        (sending(), "[#####               ] shop to n4: sending, 2560 of 10240 MiB, 150 s left"),
        (
            TransferStatus(namespace="shop", member="n4", phase="reading", advancing=True),
            "[                    ] shop to n4: reading",
        ),
    ],
)
def test_a_terminal_gets_a_progress_bar(
    tmp_path: Path, transfer: TransferStatus, line: str
) -> None:
    ours, theirs = pty.openpty()
    run(tmp_path, "scale-up.sh 1", transfer, stderr=theirs, TIMEOUT_SECONDS="100")
    os.close(theirs)
    shown = rest_of_terminal(ours).decode()
    os.close(ours)
    assert line in shown.splitlines()


@pytest.mark.parametrize(("error_at", "end"), [(0, (1, 0)), (100, (0, 3 * HOUR))])
def test_an_error_ends_an_update_only_before_the_rollout_was_seen(
    tmp_path: Path, error_at: int, end: tuple[int, int]
) -> None:
    ended = run(tmp_path, "update.sh .", sending(), ERROR_AT=str(error_at))
    assert (ended.status, ended.at) == end
    assert ("no permission" in ended.err) == bool(ended.status)


@pytest.mark.skipif(not shutil.which("ps"), reason="needs ps")
@pytest.mark.parametrize(
    ("command", "options"),
    [("sh script", "--stdin --tty "), ("sh script | cat", ""), ("set -m; sh script & wait", "")],
    ids=["foreground", "pipe", "background"],
)
def test_only_a_script_in_the_foreground_passes_its_terminal_on(
    tmp_path: Path, command: str, options: str
) -> None:
    (tmp_path / "script").write_text(
        f'set -eu; . "{KUBERNETES}/common.sh"; kubectl() {{ echo "$*" >called; }}; on_terminal true'
    )
    on_terminal = "import pty, sys; pty.spawn(['sh', '-c', sys.argv[1]])"
    subprocess.run(
        [sys.executable, "-c", on_terminal, command],
        cwd=tmp_path,
        input=b"",
        check=True,
        timeout=120,
    )
    called = (tmp_path / "called").read_text()
    assert called == f"exec {options}statefulset/kvorum --container kvorum -- true\n"
