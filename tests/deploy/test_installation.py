"""The versions that `make` installs, and its check of the Python version."""

import subprocess
import sys
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]


def pins(name: str, **environment: str) -> list[str]:
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    return [
        str(pin.specifier)
        for pin in (Requirement(line) for line in lines if line.startswith(f"{name}=="))
        if pin.marker is None or pin.marker.evaluate(environment)
    ]


def test_the_package_and_the_image_have_the_python_of_the_checkout() -> None:
    version = (ROOT / ".python-version").read_text().strip()
    assert f'requires-python = ">={version}"' in (ROOT / "pyproject.toml").read_text()
    assert f"ARG PYTHON=python:{version}-" in (ROOT / "deploy/docker/Dockerfile").read_text()


def test_an_intel_mac_can_choose_a_cryptography_with_wheels() -> None:
    assert pins("cryptography", sys_platform="darwin", platform_machine="x86_64") == []
    assert pins("cryptography", sys_platform="linux", platform_machine="x86_64") != []


@pytest.mark.parametrize(
    "change", ["version_info = (3, 13, 9)", "version_info = (3, 15, 0)", "abiflags = 't'"]
)
def test_make_says_what_to_do_with_another_python(tmp_path: Path, change: str) -> None:
    python = tmp_path / "python.py"
    python.write_text(f"import sys; sys.{change}; exec(sys.argv[2])")
    variables = [f"PYTHON={sys.executable} -S {python}", f"VENV={tmp_path / 'venv'}"]
    ran = subprocess.run(
        ["make", "demo", *variables], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert ran.returncode != 0
    assert "make demo PYTHON=/path/to/python3.14" in ran.stderr
    assert not (tmp_path / "venv").exists()
