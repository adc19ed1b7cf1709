"""Marks for tests that cannot run on every system."""

import sys

import pytest

IS_WINDOWS = sys.platform == "win32"

KILLED = 9 if IS_WINDOWS else -9
"""The exit status of a process after `os.kill(pid, 9)`, which is SIGKILL on Unix."""


def needs_linux(feature: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(sys.platform != "linux", reason=f"only Linux has {feature}")


def needs_unix(feature: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(IS_WINDOWS, reason=f"Windows has no {feature}")
