"""The shell scripts, as far as they need no Kubernetes. tests/kubernetes has the other tests."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.deploy.manifests import KUBERNETES
from tests.support.deploy.sandbox import PATH

pytestmark = pytest.mark.slow

SCRIPTS = sorted(KUBERNETES.parent.rglob("*.sh"))
OLD_BACKUPS = [f"kvorum-202501{day:02}T021700Z.snapshot" for day in range(1, 10)]


def run(*command: str | Path, **variables: str) -> tuple[int, str]:
    ran = subprocess.run(
        command, env={"PATH": PATH} | variables, capture_output=True, text=True, check=False
    )
    return ran.returncode, ran.stdout + ran.stderr


def test_shellcheck_finds_nothing() -> None:
    options = ("--severity=style", "--external-sources", "--source-path=SCRIPTDIR")
    assert run("shellcheck", *options, *SCRIPTS) == (0, "")


def test_no_script_forces_anything() -> None:
    """If the leader refuses a change, an operator has to read the reason and decide."""
    assert [path.name for path in SCRIPTS if re.search(r"--force\b", path.read_text())] == []


@pytest.mark.parametrize(
    ("call", "told"),
    [
        ("update.sh", "no such overlay"),
        ("update.sh nothing", "no such overlay: nothing"),
        ("scale-up.sh", "how many nodes?"),
        ("scale-up.sh many", "how many nodes?"),
        ("scale-down.sh 0", "the last node cannot be removed"),
        ("scale-down.sh -1", "how many nodes?"),
        ("scale-down.sh", "how many nodes?"),
        ("restore.sh", "no such file"),
        ("restore.sh nothing.snapshot", "no such file: nothing.snapshot"),
    ],
)
def test_invalid_arguments_are_refused(call: str, told: str, tmp_path: Path) -> None:
    """The PATH has no kubectl, so that a broken script cannot reach a real cluster."""
    (tmp_path / "dirname").symlink_to(str(shutil.which("dirname")))
    script, *arguments = call.split()
    status, said = run(KUBERNETES / script, *arguments, PATH=str(tmp_path))
    assert status == 1
    assert told in said


def backup(cluster: LocalCluster, folder: Path, **variables: str) -> tuple[int, str, list[str]]:
    """Run backup.sh next to OLD_BACKUPS. Returns its status, its output and the remaining files."""
    for name in OLD_BACKUPS:
        (folder / name).touch()
    variables |= {"DIRECTORY": str(folder), "KEEP": "7", "KVORUM_TARGET": cluster.target}
    status, said = run("sh", KUBERNETES / "components/backup/backup.sh", **variables)
    return status, said, sorted(path.name for path in folder.iterdir())


@pytest.mark.cluster
def test_a_backup_deletes_unfinished_ones_and_old_ones_of_its_cluster(
    three_nodes: LocalCluster, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    other_store = str(tmp_path_factory.mktemp("other") / "store")
    run("kvorum", "put", "a", "1", KVORUM_TARGET=other_store)
    for name in ("kvorum-1.snapshot.unverified", "kvorum-1.snapshot.unverified.part", "notes"):
        (tmp_path / name).touch()
    foreign, own = (tmp_path / name for name in OLD_BACKUPS[:2])
    for file, target in ((foreign, other_store), (own, three_nodes.target)):
        status, said = run("kvorum", "snapshot", "save", file, KVORUM_TARGET=target)
        assert status == 0, said
    shutil.copy(own, tmp_path / OLD_BACKUPS[2])
    shutil.copy(own, tmp_path / OLD_BACKUPS[3])
    status, said, (*kept, newest, notes) = backup(three_nodes, tmp_path)
    assert status == 0, said
    assert f"saved {newest}" in said
    assert (kept, notes) == ([foreign.name, *OLD_BACKUPS[-6:]], "notes")


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("failure", "told"),
    [
        ("echo no answer; exit 1", "no answer"),
        ("exit 1", "backup.storage.size"),
        ('truncate -s -1 "$3"', "is incomplete"),
    ],
)
def test_a_backup_that_fails_deletes_nothing(
    three_nodes: LocalCluster, tmp_path: Path, failure: str, told: str
) -> None:
    """`kvorum snapshot save` fails, or its file loses the last byte."""
    program, folder = tmp_path / "kvorum", tmp_path / "backups"
    folder.mkdir()
    real = Path(sys.executable).with_name("kvorum")
    program.write_text(f'#!/bin/sh -e\n{real} "$@"\nif [ "$2" = save ]; then {failure}; fi\n')
    program.chmod(0o755)
    status, said, (*kept, unfinished) = backup(three_nodes, folder, PATH=f"{tmp_path}:{PATH}")
    assert status != 0
    assert told in said
    assert kept == OLD_BACKUPS
    assert unfinished.endswith(".unverified")
