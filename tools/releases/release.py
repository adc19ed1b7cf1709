"""Does the mechanical steps of a release. releases/README.md has the others.

    python -m tools.releases.release VERSION

It changes files, and creates neither a commit nor a tag. If a step fails, the files are restored.
"""

import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from tools.releases import behavior, history, promises, stored_data, surface

TYPESCRIPT: Final = "client/typescript"

PLACES: Final = {
    r"pyproject\.toml": r'^version = "',
    r"client/typescript/package(-lock)?\.json": r'"name": "kvorum",\n +"version": "',
    r"deploy/helm/kvorum/Chart\.yaml": r"^(?:version|appVersion): ",
    r"deploy/.*": r'newTag: |image\.version="',
    r"(README\.md|deploy/.*|examples/.*|docs/(?!operations/upgrades).*)": r"\bkvorum[:-]",
    r"docs/operations/(?!upgrades).*": r"^h\d:\d+ .* |^cluster .*, kvorum ",
}
"""Files, and the text before the version in them. Other mentions are about that release itself:
its measurements, its formats and its upgrade steps."""

NEXT_STEPS: Final = """
Review the changes, and commit them:

    git add --all && git commit --message 'Release {version}'

When the tests of releases/README.md have passed on the final commit, tag it and record it:

    git tag --annotate v{version} --message 'kvorum {version}'
    echo "{version:<10} $(git rev-parse HEAD)" >> releases/commits.txt
    git commit --all --message 'Releases: record the commit of {version}'
"""


class Refused(Exception):
    """The repository is not ready for the release. Nothing has changed."""


def current_version(root: Path) -> str:
    return str(tomllib.loads((root / "pyproject.toml").read_text("utf-8"))["project"]["version"])


def changed_texts(root: Path, version: str) -> dict[Path, str]:
    """Return the new text of each file that names the version."""
    old = current_version(root)
    if not re.fullmatch(r"(0|[1-9]\d*)(\.(0|[1-9]\d*)){2}", version):
        raise Refused(f"name a version with three numbers, as in `make release VERSION={old}`")
    if [*map(int, version.split("."))] <= [*map(int, old.split("."))]:
        raise Refused(f"{version} is not newer than {old}")
    texts = {root / "CHANGELOG.md": _dated_changelog(root, version)}
    for name in _git(root, "grep", "-I", "--files-with-matches", "-F", old).splitlines():
        text = before = (root / name).read_text("utf-8")
        for files, beginning in PLACES.items():
            if re.fullmatch(files, name):
                pattern = rf"({beginning}){re.escape(old)}(?!\.?\d)"
                text = re.sub(pattern, rf"\g<1>{version}", text, flags=re.M)
        if text != before:
            texts[root / name] = text
    return texts


def _dated_changelog(root: Path, version: str) -> str:
    text = (root / "CHANGELOG.md").read_text("utf-8")
    first = re.search(r"^## (\S+).*", text, re.M)
    if first is None or first[1] not in (version, "Unreleased"):
        raise Refused(f"begin CHANGELOG.md with the section `## {version}` or `## Unreleased`")
    heading = f"## {version} ({datetime.now(UTC):%Y-%m-%d})"
    return text[: first.start()] + heading + text[first.end() :]


def check_repository(root: Path) -> None:
    if _git(root, "status", "--porcelain"):
        raise Refused("commit your changes first, so that the release contains nothing else")
    if (old := current_version(root)) not in history.COMMITS:
        raise Refused(f"add the commit of {old} to releases/commits.txt first")
    if not shutil.which("npm"):
        raise Refused("install npm, which builds the TypeScript package")
    if subprocess.call([sys.executable, "-m", "tools.releases.surface", "--check"], cwd=root):
        raise Refused("the product differs from releases/surface.txt")


def new_lists(root: Path) -> dict[Path, str]:
    """Return the lists of the release. They lack what was broken, or has left the manual."""
    found = behavior.observed()
    if faults := behavior.faults(found):
        raise Refused("the product differs from releases/behavior.txt:\n" + "\n".join(faults))
    return {
        root / "releases" / surface.FILE.name: promises.text_of(surface.listed(root)),
        root / "releases" / behavior.FILE.name: promises.text_of(found),
    }


def build(root: Path, version: str, scratch: Path) -> Path:
    """Build both packages in dist/. Return the archive with the data that the wheel has written."""
    (dist := root / "dist").mkdir(exist_ok=True)
    pip = (sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps")
    subprocess.run([*pip, "--wheel-dir", dist, root], check=True)
    for command in (["ci"], ["pack", "--pack-destination", str(dist)]):
        subprocess.run(["npm", *command, "--loglevel=error"], cwd=root / TYPESCRIPT, check=True)
    wheel = dist / f"kvorum-{version}-py3-none-any.whl"
    python = stored_data.install(wheel, root / "constraints.txt", scratch / "venv")
    stored_data.write(python, archive := scratch / stored_data.ARCHIVE)
    return archive


def release(root: Path, version: str) -> None:
    texts = changed_texts(root, version)
    check_repository(root)
    lists = new_lists(root)
    originals = {path: path.read_bytes() for path in texts}
    with tempfile.TemporaryDirectory() as scratch:
        try:
            for path, text in texts.items():
                path.write_text(text, "utf-8")
            archive = build(root, version, Path(scratch))
        except BaseException:
            for path, content in originals.items():
                path.write_bytes(content)
            raise
        (folder := root / "releases" / version).mkdir()
        shutil.copy(archive, folder)
    for path, text in lists.items():
        path.write_text(text, "utf-8")
    print(f"Set the version in {len(texts)} files, and wrote releases/ and dist/.")
    print(NEXT_STEPS.format(version=version))


def _git(root: Path, *arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=root, text=True)


if __name__ == "__main__":
    try:
        release(history.ROOT, " ".join(sys.argv[1:]))
    except (Refused, subprocess.CalledProcessError) as error:
        sys.exit(f"no release was made: {error}")
