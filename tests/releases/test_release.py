"""`make release` in a clone. The builds need registries, so these tests replace that step."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from tests.support import releases
from tools.releases import behavior, history, promises, release, surface

pytestmark = pytest.mark.slow

NEW = "99.1.0"


def git(root: Path, *arguments: str) -> str:
    identity = ("-c", "user.name=Test", "-c", "user.email=test@example.org")
    return subprocess.check_output(["git", *identity, *arguments], cwd=root, text=True)


@pytest.fixture(autouse=True)
def observed(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    lines = {line for line, step in promises.read(behavior.FILE).items() if step is None}
    lines.add("json kvorum status .color")
    monkeypatch.setattr(surface, "listed", lambda _: {"chart color"})
    monkeypatch.setattr(behavior, "observed", lambda: lines)
    return lines


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    if not releases.is_available(releases.PREVIOUS):
        pytest.skip("this copy has no history")
    git(tmp_path, "clone", "--quiet", "--shared", str(history.ROOT), "clone")
    changelog = tmp_path / "clone/CHANGELOG.md"
    changelog.write_text(changelog.read_text().replace("\n## ", "\n## Unreleased\n\n## ", 1))
    git(changelog.parent, "commit", "--quiet", "--all", "--message", "Changelog")
    return changelog.parent


def test_a_release_sets_the_version_and_records_its_promise(
    clone: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def build(root: Path, version: str, scratch: Path) -> Path:
        assert release.current_version(root) == version
        (scratch / "data.tar.xz").write_bytes(b"data")
        return scratch / "data.tar.xz"

    monkeypatch.setattr(release, "check_repository", lambda _: None)
    monkeypatch.setattr(release, "build", build)
    old = release.current_version(clone)
    release.release(clone, NEW)

    assert (clone / "releases/surface.txt").read_text() == "chart color\n"
    assert promises.read(clone / "releases/behavior.txt") == dict.fromkeys(behavior.observed())
    assert (clone / "releases" / NEW / "data.tar.xz").read_bytes() == b"data"
    assert re.search(rf"\n## {NEW} \(\d{{4}}-\d\d-\d\d\)\n", (clone / "CHANGELOG.md").read_text())
    lock = json.loads((clone / "client/typescript/package-lock.json").read_text())
    assert lock["version"] == lock["packages"][""]["version"] == NEW
    changed = git(clone, "diff", "--name-only").split()
    assert not {"constraints.txt", "architecture/storage.md"} & set(changed)
    assert git(clone, "diff", "--numstat", "client/typescript/package-lock.json")[0] == "2"
    for path in (clone / "deploy").rglob("*"):
        if path.suffix == ".yaml" or path.name == "Dockerfile":
            assert not re.search(rf'(:|: |="){re.escape(old)}\b', path.read_text()), path
    assert f"kvorum:{old}" not in (clone / "README.md").read_text()
    assert f"git tag --annotate v{NEW}" in capsys.readouterr().out


def test_a_failed_build_leaves_no_changes(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(release, "check_repository", lambda _: None)
    monkeypatch.setattr(release, "build", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        release.release(clone, NEW)
    assert git(clone, "status", "--porcelain") == ""


def test_a_release_that_lacks_promised_behavior_is_refused(
    clone: Path, observed: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(release, "check_repository", lambda _: None)
    observed.remove("json kvorum ttl .ttl")
    with pytest.raises(release.Refused, match=r"json kvorum ttl \.ttl"):
        release.release(clone, NEW)
    assert git(clone, "status", "--porcelain") == ""


def test_a_release_that_is_not_ready_is_refused(
    clone: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refusal(version: str) -> str:
        with pytest.raises(release.Refused) as raised:
            release.release(clone, version)
        return str(raised.value)

    for version in ("", "99.1", "v99.1.0", "99.01.0"):
        assert "three numbers" in refusal(version)
    assert "not newer" in refusal("0.9.1")
    assert "not newer" in refusal(release.current_version(clone))
    monkeypatch.setattr(history, "COMMITS", {})
    assert "releases/commits.txt" in refusal(NEW)
    (clone / "notes").touch()
    assert "commit your changes" in refusal(NEW)
    (clone / "CHANGELOG.md").write_text("# Changelog\n\n## 0.1.0 (2026-11-26)\n")
    assert "CHANGELOG.md" in refusal(NEW)
