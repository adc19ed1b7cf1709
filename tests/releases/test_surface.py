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
from tools.releases import history, surface
from tools.releases.history import ROOT

pytestmark = pytest.mark.slow

TYPESCRIPT = "examples/typescript/src"


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    for name in ("client", "deploy", "docs", "node", "proto", "releases", "tools", TYPESCRIPT):
        shutil.copytree(ROOT / name, tmp_path / name, symlinks=True)
    shutil.copy(ROOT / "README.md", tmp_path)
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
    """Change the generated code as `make proto` would, which needs further packages."""
    file = FileDescriptorProto.FromString(kv_pb2.DESCRIPTOR.serialized_pb)
    [put] = (message for message in file.message_type if message.name == "PutRequest")
    next(field for field in put.field if field.name == "key").number = 99
    added = f"AddSerializedFile({file.SerializeToString()!r})"
    replace(copy, "proto/generated/kvorumpb/v1/kv_pb2.py", r"AddSerializedFile\(.*\)", added)


def test_each_planted_break_is_found(copy: Path) -> None:
    replace(copy, "client/kvorum/cli/**/*.py", '"--once"', '"--single"')
    replace(copy, "node/**/*.py", "cluster_feature_level", "cluster_level")
    replace(copy, "node/**/*.py", '"/stoppable"', '"/may_stop"')
    replace(copy, "node/**/*.py", "rebuild_after_seconds", "rebuild_seconds")
    replace(copy, "client/**/*.py", "KVORUM_FENCING_TOKEN", "KVORUM_FENCE")
    replace(copy, "deploy/helm/kvorum/values.yaml", r"\noneNodePerMachine: .*", "")
    replace(copy, "client/kvorum/patterns/lock.py", r"def seconds_left\(", "def remaining(")
    replace(copy, "client/kvorum/patterns/counter.py", r"\bshards: int = \w+", "shards: int")
    replace(copy, "client/kvorum/patterns/cache/cache.py", r"(?<=\blease: Duration = )\w+", "99")
    replace(copy, "client/kvorum/integrations/starlette/*.py", r'(?<=cookie: str = )"\w+"', '"sid"')
    replace(copy, "client/kvorum/cli/patterns/lock.py", "BUSY: Final = 75", "BUSY: Final = 74")
    replace(copy, "node/kvorum_node/config.py", '"info"', '"warning"')
    replace(copy, "deploy/helm/kvorum/values.yaml", r"\nreplicas: 3", "\nreplicas: 5")
    replace(copy, f"{TYPESCRIPT}/**/*.ts", "BatchInterrupted", "BatchStopped")
    replace(copy, f"{TYPESCRIPT}/index.ts", r"\{ Counter \}", "{ type Counter }")
    renumber_the_key_of_a_put(copy)
    cookie = "kvorum.integrations.starlette SessionMiddleware(cookie)"
    announced = (copy / "releases/next/surface.txt").read_text()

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
    assert (copy / "releases/next/surface.txt").read_text() == announced


def test_an_addition_must_be_listed(copy: Path) -> None:
    replace(copy, "deploy/helm/kvorum/values.yaml", r"\nreplicas:", '\ncolor: ""\nreplicas:')
    with (copy / "releases/next/surface.txt").open("a") as announced:
        announced.write("chart flavor\n")
    status, lines = run_in(copy, "--check")
    assert status == 1
    assert {"unlisted: chart color", "withdrawn: chart flavor"} <= set(lines)
    assert run_in(copy) == run_in(copy, "--check") == (0, [])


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
    assert (
        surface.broken(promised, {f"python m {line}" for line in ("f()", *now)}) == []
    ) == is_kept


def test_a_command_may_not_require_a_new_option() -> None:
    promised, option = {"command kvorum top"}, "command kvorum top (--rows) value"
    assert surface.broken(promised, {*promised, f"{option} optional"}) == []
    assert surface.broken(promised, {*promised, f"{option} required"}) != []


def test_no_line_of_the_previous_release_was_deleted_from_the_lists(tmp_path: Path) -> None:
    """Otherwise a break could be hidden by editing a list."""
    paths = ("deploy", "docs", "tools", "README.md", TYPESCRIPT)
    python = releases.python_of(releases.PREVIOUS, tmp_path, *paths)
    command = [python, "-m", "tools.releases.surface", "--print", Path(python).parent]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    assert len(lines) > 5000
    assert set(lines) - surface.released() - history.corrected() == set()
