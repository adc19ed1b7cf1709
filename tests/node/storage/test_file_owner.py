"""The files that a process of root creates in the store of another user."""

import os
from pathlib import Path

import pytest

import kvorum
from kvorum._base.platform.system import is_root
from tests.support.polling import wait_for


@pytest.mark.skipif(not is_root(), reason="only root can create files of another user")
def test_root_gives_its_files_to_the_user_of_the_store(tmp_path: Path) -> None:
    def of_root() -> list[Path]:
        files = [path for name in ("log", "state*") for path in data.glob(f"{name}/**/*")]
        return [path for path in files if os.path.lexists(path) and path.lstat().st_uid == 0]

    data, secret = tmp_path / "data", tmp_path / "secret"
    data.mkdir()
    os.chown(data, 12345, 12345)
    secret.touch()
    with kvorum.open_sync(data) as kv:
        assert of_root() == []
        kv.namespaces.create("shop")
        kv.namespace("shop").put("a", 1)
        wait_for(lambda: not of_root())  # The process may be killed.
    (data / "state/symbolic").symlink_to(secret)
    (data / "state/hard").hardlink_to(secret)
    with kvorum.open_sync(data) as kv:
        kv.put("a", 1)
    assert sorted(path.name for path in of_root()) == ["hard", "symbolic"]
    assert {path.stat().st_uid for path in data.iterdir()} == {12345}
    assert secret.stat().st_uid == 0
