"""Only its owner can enter a new data directory. An existing directory keeps its mode."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvorum
from tests.support.command_line import kvorum as run
from tests.support.platforms import needs_unix


@pytest.fixture(autouse=True)
def _usual_umask() -> Iterator[None]:
    before = os.umask(0o022)
    yield
    os.umask(before)


@pytest.mark.slow
@needs_unix("modes of directories")
def test_each_way_to_create_a_directory(tmp_path: Path) -> None:
    (tmp_path / "shared").mkdir(0o750)
    for name in ("parent/opened", "shared"):
        with kvorum.open_sync(tmp_path / name) as kv:
            kv.put("key", 1)
    backup, address = str(tmp_path / "backup"), "--advertise=127.0.0.1:1"
    for command in (
        ("snapshot", "save", backup, f"--target={tmp_path / 'shared'}"),
        ("snapshot", "restore", backup, f"--data-dir={tmp_path / 'restored'}", address),
        ("init", f"--data-dir={tmp_path / 'new'}", address),
    ):
        assert run(*command).status == 0
    modes = {"parent": 0o755, "parent/opened": 0o700, "restored": 0o700, "new": 0o700}
    for name, mode in (modes | {"shared": 0o750}).items():
        assert (tmp_path / name).stat().st_mode & 0o777 == mode, name
