"""The home directory in options that name a directory."""

from pathlib import Path

import pytest

from kvorum_node.config import NodeConfig
from tests.support.command_line import kvorum


def test_a_tilde_is_the_home_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A shell does not replace the tilde in `--data-dir=~/node`."""
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    ran = kvorum("init", "--data-dir=~/node", "--advertise", "127.0.0.1:7100")
    assert ran.status == 0
    assert str(tmp_path / "home" / "node") in ran.out.replace("\n", "")
    assert not (tmp_path / "~").exists()
    config = NodeConfig.model_validate({"data_dir": "~/node", "listen": "127.0.0.1:7100"})
    assert config.data_dir == tmp_path / "home" / "node"


def test_an_empty_name_is_not_the_working_directory(tmp_path: Path) -> None:
    ran = kvorum("init", "--data-dir=", "--advertise", "127.0.0.1:7100")
    assert (ran.status, "Invalid value for '--data-dir'" in ran.err) == (2, True)
    file = tmp_path / "node.toml"
    file.write_text('data_dir = ""\nlisten = "127.0.0.1:7100"\n')
    ran = kvorum("node", "--config", str(file), "--check-config")
    assert (ran.status, "no directory is given" in ran.err) == (2, True)
