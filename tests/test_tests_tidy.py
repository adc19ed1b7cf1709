"""Checks the rules of tests/README.md for the tests."""

import re
from pathlib import Path

import pytest

from tests.support.sources import imports

pytestmark = pytest.mark.slow  # `make check` runs this file.

TESTS = Path(__file__).parent


def test_no_module_imports_from_a_test_module() -> None:
    """Shared helpers are in tests/support, so that each test file can be changed or deleted alone.

    The same applies to conftest.py. pytest loads it under another name, so an import would create a
    second copy of its contents.
    """
    modules = {
        ".".join(path.relative_to(TESTS.parent).with_suffix("").parts): path
        for path in TESTS.rglob("*.py")
    }
    tests = {
        name for name, path in modules.items() if path.match("test_*.py") or path.stem == "conftest"
    }
    assert len(tests) > 100
    wrong = {
        name: sorted(found)
        for name, path in modules.items()
        if re.search(r"(?<!def )\b(test_|conftest)", path.read_text(encoding="utf-8"))  # for speed
        and (found := tests & set(imports(path)))
    }
    assert wrong == {}
