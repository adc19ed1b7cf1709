"""kvorum works without the libraries of its integrations, and reports which one is missing."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

CLIENT = Path(__file__).parents[2] / "client/kvorum"
LIBRARIES = ("starlette", "django", "celery", "cachelib", "limits", "openfeature", "opentelemetry")


def test_a_missing_library_is_an_error_that_names_the_extra() -> None:
    program = f"""
import sys
sys.modules.update(dict.fromkeys({LIBRARIES!r}))
for library in {LIBRARIES!r}:
    try:
        __import__("kvorum.integrations." + library)
    except ImportError as error:
        print(*str(error).splitlines())
"""
    errors = subprocess.check_output([sys.executable, "-c", program], text=True).splitlines()
    for library, error in zip(LIBRARIES, errors, strict=True):
        assert f"pip install '.[{library}]'" in error


def test_the_channel_layer_names_its_extra() -> None:
    program = "import sys; sys.modules['channels'] = None; import kvorum.integrations.channels"
    ran = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=False
    )
    assert "pip install '.[channels]'" in ran.stderr


def test_nothing_of_kvorum_imports_an_integration() -> None:
    outside = [path for path in CLIENT.rglob("*.py") if "integrations" not in path.parts]
    assert outside
    naming = [path for path in outside if "kvorum.integrations" in path.read_text()]
    assert naming == []


def test_an_integration_needs_its_own_library_alone() -> None:
    program = f"""
import os, sys
sys.modules.update(dict.fromkeys({LIBRARIES!r}))
import kvorum.integrations, kvorum.patterns.sync
for library in {LIBRARIES!r}:
    if not os.fork():
        del sys.modules[library]
        __import__("kvorum.integrations." + library)
        os._exit(0)
    assert os.wait()[1] == 0, library
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.slow
def test_tasks_name_their_extra_if_django_has_no_tasks_framework() -> None:
    program = """
import sys
sys.modules["django_tasks"] = sys.modules["django.tasks"] = None
import kvorum.integrations.django
import kvorum.integrations.django.tasks
print("imported")
from kvorum.integrations.django.tasks import KvorumBackend
"""
    ran = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=False
    )
    assert ran.stdout == "imported\n"  # Celery and Huey import `tasks` of each application.
    assert "kvorum.integrations.django.tasks needs a library" in ran.stderr
    assert "pip install '.[django-tasks]'" in ran.stderr
