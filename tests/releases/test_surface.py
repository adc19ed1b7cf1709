"""The check of the surface finds planted breaks. `make check` runs it on the real sources."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from kvorumpb.v1 import kv_pb2
from tests.support import releases
from tools.releases import promises, release, surface
from tools.releases.history import ROOT

pytestmark = pytest.mark.slow

TYPESCRIPT = "client/typescript/src"


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    for name in ("client", "deploy", "docs", "node", "proto", "releases", "tools"):
        shutil.copytree(ROOT / name, tmp_path / name, symlinks=True)
    for name in ("README.md", "CHANGELOG.md"):
        shutil.copy(ROOT / name, tmp_path)
    return tmp_path


def run_in(copy: Path, *arguments: str) -> tuple[int, list[str]]:
    path = os.pathsep.join(str(copy / root) for root in ("client", "node", "proto/generated"))
    command = [sys.executable, "-m", "tools.releases.surface", *arguments]
    ran = subprocess.run(
        command, cwd=copy, env=os.environ | {"PYTHONPATH": path}, capture_output=True, check=False
    )
    assert ran.stderr == b""
    return ran.returncode, ran.stdout.decode().splitlines()


def replace(copy: Path, files: str, pattern: str, new: str) -> None:
    """Search and replace, like someone who does not think of old programs."""
    texts = {path: path.read_text("utf-8") for path in copy.glob(files)}
    found = {path: text for path, text in texts.items() if re.search(pattern, text)}
    assert found, pattern
    for path, text in found.items():
        path.write_text(re.sub(pattern, lambda _: new, text), "utf-8")


def renumber_the_key_of_a_put(copy: Path) -> None:
    """Change the generated code as `make generate` would, which needs further packages."""
    file = FileDescriptorProto.FromString(kv_pb2.DESCRIPTOR.serialized_pb)
    [put] = (message for message in file.message_type if message.name == "PutRequest")
    next(field for field in put.field if field.name == "key").number = 99
    added = f"AddSerializedFile({file.SerializeToString()!r})"
    replace(copy, "proto/generated/kvorumpb/v1/kv_pb2.py", r"AddSerializedFile\(.*\)", added)


def test_each_planted_break_is_found(copy: Path) -> None:
    replace(copy, "client/kvorum/_programs/cli/**/*.py", '"--once"', '"--single"')
    replace(copy, "node/**/*.py", "cluster_feature_level", "cluster_level")
    replace(copy, "node/**/*.py", '"/stoppable"', '"/may_stop"')
    replace(copy, "node/**/*.py", "rebuild_after_seconds", "rebuild_seconds")
    replace(copy, "client/**/*.py", "KVORUM_FENCING_TOKEN", "KVORUM_FENCE")
    replace(copy, "deploy/helm/kvorum/values.yaml", r"\noneNodePerMachine: .*", "")
    replace(copy, "client/kvorum/patterns/lock.py", r"def seconds_left\(", "def remaining(")
    replace(copy, "client/kvorum/patterns/counter.py", r"\bshards: int = \w+", "shards: int")
    replace(copy, "client/kvorum/patterns/cache/cache.py", r"(?<=\blease: Duration = )\w+", "99")
    replace(copy, "client/kvorum/integrations/starlette/*.py", r'(?<=cookie: str = )"\w+"', '"sid"')
    replace(
        copy, "client/kvorum/_programs/cli/patterns/lock.py", "BUSY: Final = 75", "BUSY: Final = 74"
    )
    replace(copy, "node/kvorum_node/config.py", '"info"', '"warning"')
    replace(copy, "deploy/helm/kvorum/values.yaml", r"\nreplicas: 3", "\nreplicas: 5")
    replace(copy, f"{TYPESCRIPT}/**/*.ts", "BatchInterrupted", "BatchStopped")
    replace(copy, f"{TYPESCRIPT}/index.ts", r"\{ Counter \}", "{ type Counter }")
    renumber_the_key_of_a_put(copy)
    cookie = "kvorum.integrations.starlette SessionMiddleware(cookie)"
    announced = (copy / "releases/surface.txt").read_text()

    for arguments in (["--check"], []):
        status, lines = run_in(copy, *arguments)
        assert status == 1
        assert set(lines) >= {
            "missing: command kvorum top (--once) flag optional",
            "missing: metric kvorum_cluster_feature_level gauge",
            "missing: route node /stoppable",
            "missing: setting rebuild_after_seconds",
            "missing: variable KVORUM_FENCING_TOKEN",
            "missing: chart oneNodePerMachine",
            "missing: python kvorum.patterns Held.seconds_left",
            "missing: python kvorum.patterns ShardedCounter(shards) keyword optional",
            "missing: field kvorumpb.v1.PutRequest.key = 2 bytes",
            "missing: default python kvorum.patterns Cache(lease) = 30",
            f"missing: default python {cookie} = 'session'",
            "missing: default command kvorum lock run (--busy-status) = 75",
            "missing: default setting log_level = 'info'",
            "missing: default chart replicas = 3",
            "missing: typescript BatchInterrupted",
            "missing: typescript Counter value",
        }
    assert (copy / "releases/surface.txt").read_text() == announced


def test_an_addition_must_be_listed(copy: Path) -> None:
    replace(copy, "deploy/helm/kvorum/values.yaml", r"\nreplicas:", '\ncolor: ""\nreplicas:')
    status, lines = run_in(copy, "--check")
    assert (status, lines[0]) == (1, "unlisted: chart color")
    assert run_in(copy) == run_in(copy, "--check") == (0, [])


def test_an_intended_break_needs_its_step_in_the_changelog(copy: Path) -> None:
    replace(copy, "client/kvorum/_programs/cli/nodes/top.py", '"--once"', '"--single"')
    replace(copy, "client/kvorum/units.py", r"(?<=def parse_size\()", "base: int, /, ")
    step = "Write `--single`, and pass the base."
    steps = f"{step} {promises.upgrade_steps(copy)}"
    (copy / "CHANGELOG.md").write_text(f"## Unreleased\n\n### Upgrade from 1.0.0\n\n{steps}\n")
    *faults, _ = run_in(copy)[1]
    assert {fault.partition(":")[0] for fault in faults} == {"missing", "newly required"}

    lines = dict(promises.read(file := copy / "releases/surface.txt"))
    lines |= {fault.partition(": ")[2]: step for fault in faults}
    file.write_text(promises.text_of(lines, lines))
    assert run_in(copy) == run_in(copy, "--check") == (0, [])


CHANGELOG = """# Changelog

## Unreleased

### Upgrade from 1.0.0

Call `run` instead
of the loop.

### Added

A faster loop exists.

## 1.0.0 (2030-01-01)

### Upgrade from 0.9.0

Stop all nodes first.
"""


@pytest.mark.parametrize(
    ("step", "is_broken", "fault"),
    [
        (None, False, None),
        (None, True, "missing"),
        ("`run` instead of the loop", True, None),
        ("`run` instead of the loop", False, "not broken"),
        ("", True, "no such step"),
        ("loop", True, "no such step"),
        ("A faster loop exists.", True, "no such step"),
        ("Stop all nodes first.", True, "no such step"),
    ],
)
def test_only_an_upgrade_step_of_the_next_release_excuses_a_break(
    tmp_path: Path, step: str | None, is_broken: bool, fault: str | None
) -> None:
    (tmp_path / "CHANGELOG.md").write_text(CHANGELOG)
    (file := tmp_path / "list").write_text(promises.text_of(["loop"], {"loop": step}))
    breaks = promises.missing(["loop"], [] if is_broken else ["loop"])
    found = promises.faults(promises.read(file), breaks, promises.upgrade_steps(tmp_path))
    assert [one.partition(":")[0] for one in found] == ([fault] if fault else [])


def test_the_steps_of_a_finished_release_excuse_nothing(tmp_path: Path) -> None:
    (tmp_path / "CHANGELOG.md").write_text(CHANGELOG.replace("Unreleased", "1.1.0 (2030-02-01)"))
    assert promises.upgrade_steps(tmp_path) == ""


@pytest.mark.parametrize(
    ("now", "is_kept"),
    [
        (["f(a) 1 required", "f(b) keyword optional"], True),
        (["f(a) 1 optional", "f(b) 2 optional", "f(c) 3 optional"], True),
        (["f(a) 1 required"], False),
        (["f(a) 2 required", "f(b) 1 optional"], False),
        (["f(a) keyword required", "f(b) keyword optional"], False),
        (["f(_) 1 required", "f(b) keyword optional"], False),
        (["f(a) 1 required", "f(b) keyword required"], False),
        (["f(a) 1 required", "f(b) keyword optional", "f(c) keyword required"], False),
    ],
)
def test_a_signature_may_only_accept_more(now: list[str], is_kept: bool) -> None:
    promised = {f"python m {line}" for line in ("f()", "f(a) 1 required", "f(b) keyword optional")}
    true = {f"python m {line}" for line in ("f()", *now)}
    assert (surface.broken(promised, true) == {}) == is_kept


def test_a_command_may_not_require_a_new_option() -> None:
    promised, option = {"command kvorum top"}, "command kvorum top (--rows) value"
    assert surface.broken(promised, {*promised, f"{option} optional"}) == {}
    assert surface.broken(promised, {*promised, f"{option} required"}) != {}


def test_the_list_has_each_line_of_the_previous_release(tmp_path: Path) -> None:
    """Otherwise a break could be hidden by deleting its line, or by adding one without a step."""
    if release.current_version(ROOT) != (last := releases.VERSIONS[-1]):
        pytest.skip("`make release` has written the list of a release that is not recorded yet")
    paths = ("deploy", "docs", "tools", "README.md", "examples")
    python = releases.python_of(last, tmp_path, *paths)
    command = [python, "-m", "tools.releases.surface", "--print", Path(python).parent]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    assert len(lines) > 5000
    listed = promises.read(surface.FILE)
    assert set(lines) - listed.keys() == set()
    assert [line for line in surface.broken(set(lines), listed) if listed[line] is None] == []
