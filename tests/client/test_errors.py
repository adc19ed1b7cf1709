"""Exceptions as Python objects. test_status.py tests how they are sent."""

import copy
import pickle
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum import (
    BatchInterrupted,
    Closed,
    Conflict,
    DeadlineExceeded,
    DecodeError,
    KvorumError,
    NoNodeReachable,
)
from kvorum.errors import how_to_install

ARGUMENTS: dict[type[KvorumError], dict[str, Any]] = {
    BatchInterrupted: {"done": 3},
    Closed: {"maybe_applied": True},
    Conflict: {"check": 1, "key": "a", "range": ("a", "b")},
    DeadlineExceeded: {"maybe_applied": True, "node": "n1"},
    DecodeError: {"key": "a", "type": "json"},
    NoNodeReachable: {"nodes": ("n1:1",)},
}


def all_below(root: type[KvorumError]) -> Iterator[type[KvorumError]]:
    yield root
    for child in root.__subclasses__():
        yield from all_below(child)


@pytest.mark.parametrize(
    "cls",
    [cls for cls in all_below(KvorumError) if cls.__module__ == "kvorum.errors"],
    ids=lambda cls: cls.__name__,
)
def test_exceptions_can_be_pickled(cls: type[KvorumError]) -> None:
    """Process pools, Celery and pytest-xdist pickle the exceptions of tasks."""
    error = cls("why", **ARGUMENTS.get(cls, {}))
    error.add_note("while testing")
    for back in (pickle.loads(pickle.dumps(error)), copy.copy(error), copy.deepcopy(error)):
        assert type(back) is cls
        assert (str(back), back.args, vars(back)) == (str(error), error.args, vars(error))
        assert back.maybe_applied == error.maybe_applied


@pytest.mark.parametrize(
    ("minor", "flags", "cause"),
    [(14, "", None), (15, "", "Python 3.15"), (14, "t", "free threading")],
)
def test_the_advice_for_the_extra_node_knows_where_rocksdict_has_no_wheel(
    minor: int, flags: str, cause: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    python = SimpleNamespace(version_info=(3, minor), abiflags=flags)
    monkeypatch.setattr("kvorum.errors.sys", python)
    beginning = f"the extra `node` needs rocksdict, which has no wheel for {cause}."
    assert how_to_install("node").startswith(beginning if cause else "run pip install '.[node]'")
    assert how_to_install("console").startswith("run pip install '.[console]'")
