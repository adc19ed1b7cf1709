"""A clone without the commits of the releases does not pass continuous integration."""

import subprocess
from pathlib import Path

import pytest

from tests.support import releases
from tools.releases import history

pytestmark = pytest.mark.slow


@pytest.fixture
def shallow_clone(tmp_path: Path) -> Path:
    if not releases.is_available(releases.VERSIONS[0]):
        pytest.skip("this copy has no history")
    command = ["git", "clone", "--quiet", "--depth", "1", history.ROOT.as_uri(), tmp_path / "clone"]
    subprocess.run(command, check=True)
    return tmp_path / "clone"


def test_a_shallow_clone_is_refused_at_once(shallow_clone: Path) -> None:
    subprocess.run([history.ROOT / ".ci/require-history"], check=True)
    ran = subprocess.run([shallow_clone / ".ci/require-history"], capture_output=True, check=False)
    assert (ran.returncode, b"git fetch --unshallow" in ran.stderr) == (1, True)
    script = (history.ROOT / ".ci/run").read_text()
    assert "\n.ci/require-history\nexport REQUIRE_HISTORY=1" in script.partition("run_job")[0]


def test_a_missing_release_fails_a_test_only_if_history_is_required(
    shallow_clone: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "ROOT", shallow_clone)
    for value, outcome in ("", pytest.skip.Exception), ("1", pytest.fail.Exception):
        monkeypatch.setenv("REQUIRE_HISTORY", value)
        with pytest.raises((pytest.skip.Exception, pytest.fail.Exception)) as raised:
            releases.python_of(releases.VERSIONS[0], tmp_path)
        assert raised.type is outcome
