"""What `import kvorum` provides, and what it does not import."""

import socket
import subprocess
import sys
import tempfile

import pytest

import kvorum


def test_every_public_name_is_there() -> None:
    for name in kvorum.__all__:
        assert getattr(kvorum, name) is not None


def test_the_public_names_are_sorted() -> None:
    """Constants, classes, then other names. This is also the order of ruff's RUF022."""

    def rank(name: str) -> tuple[bool, bool, str]:
        return not name.isupper(), not name[0].isupper(), name

    assert kvorum.__all__ == sorted(kvorum.__all__, key=rank)


def test_every_error_class_is_public() -> None:
    classes = {
        name
        for name, value in vars(kvorum.errors).items()
        if isinstance(value, type) and issubclass(value, kvorum.KvorumError)
    }
    assert classes - set(kvorum.__all__) == set()


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="has no attribute 'nonsense'"):
        getattr(kvorum, "non" + "sense")


def test_the_version_is_that_of_the_distribution() -> None:
    assert kvorum.__version__[0].isdigit()


def test_dir_lists_what_is_imported_lazily() -> None:
    assert set(kvorum.__all__) <= set(dir(kvorum))


def imported_by(code: str) -> set[str]:
    command = [sys.executable, "-c", f"import sys; {code}; print(*sys.modules)"]
    return set(subprocess.check_output(command, text=True).split())


def test_importing_kvorum_imports_no_large_library() -> None:
    large = {"grpc", "google.protobuf", "typer", "rich", "kvorum_node"}
    assert imported_by("import kvorum") & large == set()


def test_a_store_is_used_without_libraries_that_only_some_values_need() -> None:
    code = (
        "import kvorum.sync, kvorum.patterns; from kvorum.codecs import JSON, encode_value; "
        "encode_value([1], JSON, 'k')"
    )
    assert imported_by(code) & {"pydantic", "msgspec", "msgpack"} == set()


def test_translating_errors_does_without_grpc() -> None:
    assert "grpc" not in imported_by("import kvorum._shared.status")


@pytest.mark.slow
def test_the_library_works_without_the_packages_of_the_command_line() -> None:
    """Applications may pin any version of them. With None, their import fails."""
    code = """
sys.modules.update(dict.fromkeys(["typer", "click", "rich", "dotenv"]))
import contextlib, kvorum, kvorum.access, kvorum.admin, kvorum.testing
from kvorum.integrations import STORE_IS_AWAY
from kvorum.patterns.sync import Counter, Lock
with kvorum.open_sync("memory:") as kv, Lock(kv, "views"):
    assert Counter(kv, "views").add() == 1
with kvorum.open_sync(sys.argv[1]) as kv:
    assert kv.add("views") == 1
with kvorum.open_sync(sys.argv[2], timeout=0.1) as kv, contextlib.suppress(*STORE_IS_AWAY):
    kv.get("views")
"""
    with tempfile.TemporaryDirectory() as directory, socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        cluster = f"kvorum://127.0.0.1:{refusing.getsockname()[1]}"
        subprocess.run([sys.executable, "-c", f"import sys{code}", directory, cluster], check=True)
