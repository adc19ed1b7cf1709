"""Processes that the tests of one folder share.

A fixture of the session would keep them running, and using processor time, during all later
folders. The scope "package" of pytest does not apply, because the folders have no `__init__.py`.
"""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

_STARTED = pytest.StashKey[dict[object, Any]]()


def shared_by_folder[T](request: pytest.FixtureRequest, start: Callable[[ExitStack], T]) -> T:
    """Call `start` once, and close its resources when pytest leaves the folder of the test."""
    folder = request.node.getparent(pytest.Dir)
    started = folder.stash.setdefault(_STARTED, {})
    if start not in started:
        resources = ExitStack()
        folder.addfinalizer(resources.close)
        folder.addfinalizer(started.clear)
        started[start] = start(resources)
    return started[start]
