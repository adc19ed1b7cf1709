"""Git for Windows converts line breaks, but the scripts in a checkout have to run on Linux."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.deploy.manifests import CHART, program
from tests.support.sources import ROOT


def test_a_checkout_on_windows_keeps_the_line_breaks(tmp_path: Path) -> None:
    def git(*words: str) -> None:
        subprocess.run(["git", "-c", "core.autocrlf=true", *words], cwd=tmp_path, check=True)

    shutil.copy(ROOT / ".gitattributes", tmp_path)
    shutil.copytree(ROOT / "deploy", tmp_path / "deploy", ignore=shutil.ignore_patterns("*.pyc"))
    git("init", "--quiet")
    git("add", "deploy")
    git("checkout-index", "--all", "--prefix=checkout/")
    files = [path for path in (tmp_path / "checkout").rglob("*") if path.is_file()]
    assert files
    assert [path for path in files if b"\r" in path.read_bytes()] == []


@pytest.mark.slow
def test_the_backup_of_an_older_checkout_gets_the_line_breaks_of_linux(tmp_path: Path) -> None:
    """`git pull` does not write the script again unless it has changed."""
    script = Path(shutil.copytree(CHART, tmp_path / "chart"), "generated/backup.sh")
    script.write_bytes(script.read_bytes().replace(b"\n", b"\r\n"))
    command = [program("helm"), "template", "kvorum", "--kube-version", "1.34.0"]
    command += ["--show-only", "templates/backup.yaml"]
    old, new = (subprocess.check_output([*command, chart]) for chart in (tmp_path / "chart", CHART))
    assert old == new
