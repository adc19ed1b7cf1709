"""Reads the Dockerfile."""

import re
import shlex
from pathlib import Path
from typing import Final

DOCKERFILE: Final = Path(__file__).parents[3] / "deploy/docker/Dockerfile"


def instruction(name: str) -> str:
    """The arguments of the only instruction with this name, joined into one line."""
    [text] = re.findall(rf"^{name} (.*)", DOCKERFILE.read_text().replace("\\\n", ""), re.M)
    return str(text)


def pairs(name: str) -> dict[str, str]:
    """The names and values of an instruction such as `ENV A=1 B="2 3"`."""
    return dict(word.split("=", 1) for word in shlex.split(instruction(name)))
