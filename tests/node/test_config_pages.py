"""The sample file is valid, and the documentation has the time limits of a shutdown."""

import re
import tomllib
from pathlib import Path

import pytest

from kvorum_node.config import NodeConfig
from kvorum_node.process.termination import DRAIN_SECONDS, GRACE_SECONDS, HANDOVER_SECONDS
from tests.support.command_line import kvorum

ROOT = Path(__file__).parents[2]
SAMPLE = ROOT / "deploy/kvorum.toml"
PAGE = ROOT / "architecture/process.md"


def test_the_sample_is_valid_as_it_is_and_with_all_settings_active(tmp_path: Path) -> None:
    assert set(tomllib.loads(SAMPLE.read_text())) == {"data_dir", "listen"}
    assert kvorum("node", "--config", str(SAMPLE), "--check-config").status == 0
    active = tmp_path / "kvorum.toml"
    active.write_text(re.sub(r"^#(?=\w+ = |\[)", "", SAMPLE.read_text(), flags=re.M))
    assert set(tomllib.loads(active.read_text())) == set(NodeConfig.model_fields)
    assert kvorum("node", "n1", "--config", str(active), "--check-config").status == 0


@pytest.mark.parametrize("seconds", [DRAIN_SECONDS, GRACE_SECONDS, HANDOVER_SECONDS])
def test_the_page_has_the_time_limits_of_a_shutdown(seconds: float) -> None:
    [end] = re.findall(r"^### Steps of a shutdown\n(.*?)^#", PAGE.read_text(), re.M | re.S)
    assert f"{seconds:.0f} s" in end


def test_a_shutdown_fits_into_the_time_limit_of_kubernetes() -> None:
    assert HANDOVER_SECONDS + GRACE_SECONDS < DRAIN_SECONDS <= 25
