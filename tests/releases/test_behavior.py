"""Exit statuses, the keys of `--json` and the records of the integrations stay as released."""

import os
import re
import shutil
from pathlib import Path

import pytest

from tools.releases import behavior, promises, surface
from tools.releases.history import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]


def test_the_behavior_of_the_last_release_is_kept() -> None:
    observed = behavior.observed()
    assert behavior.faults(observed) == []

    # A new command must be added to observed_commands.py before its release.
    lines = "\n".join(promises.read(surface.FILE))
    with_json = set(re.findall(r"^command (.*) \(--json\)", lines, re.M))
    with_json.remove("kvorum namespace recover")  # It prints only after the loss of a majority.
    assert with_json - set(re.findall(r"^json (.*) \S+$", "\n".join(observed), re.M)) == set()


def test_each_planted_break_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    package = shutil.copytree(ROOT / "client/kvorum", tmp_path / "kvorum")
    for file, old, new in (
        ("_programs/cli/patterns/lock.py", "LOST: Final = 76", "LOST: Final = 77"),
        ("_programs/cli/patterns/queue_view.py", '"priority": ', '"rank": '),
        ("_programs/cli/data/status.py", '"stalled_members"', '"stalled"'),
        ("integrations/limits.py", '(key_prefix, "count")', '(key_prefix, "counter")'),
    ):
        (package / file).write_text((package / file).read_text("utf-8").replace(old, new), "utf-8")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    assert set(behavior.faults(behavior.observed())) >= {
        "missing: exit 76 kvorum lock run lost -- {kvorum} delete --prefix lock:lost:",
        "missing: json kvorum queue dead .priority",
        "missing: json kvorum status .nodes[].stalled_members",
        "missing: stored limits limits:count:LIMITER/ann/5/1/day = b'1'",
    }
