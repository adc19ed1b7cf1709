"""What `import kvorum` provides, and what it does not import."""

import ast
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from types import ModuleType

import pytest

import kvorum
from kvorum import patterns
from kvorum.patterns import sync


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
    large = {"grpc", "google.protobuf", "typer", "rich", "kvorum_node", "hashlib"}
    assert imported_by("import kvorum") & large == set()


def test_sessions_for_django_do_not_import_its_models() -> None:
    assert "django.db" not in imported_by("import kvorum.integrations.django_sessions")


def test_a_store_is_used_without_libraries_that_only_some_values_need() -> None:
    code = (
        "from kvorum.patterns.sync import *; from kvorum.codecs import JSON, encode_value; "
        "encode_value([1], JSON, 'k')"
    )
    assert imported_by(code) & {"pydantic", "msgspec", "msgpack"} == set()


@pytest.mark.parametrize("package", [kvorum, patterns, sync])
def test_type_checkers_and_programs_find_the_same_names(package: ModuleType) -> None:
    tree = ast.parse(Path(str(package.__file__)).read_text())
    imports = next(node for node in tree.body if isinstance(node, ast.If)).body
    checked: dict[str, object] = {}
    exec(compile(ast.Module(imports, []), "imports", "exec"), checked)
    assert set(package.__all__) <= set(dir(package))
    for name in package.__all__:
        assert getattr(package, name) is checked.get(name, getattr(package, name))
    assert {name for name in checked if name[0] != "_"} <= set(package.__all__)


@pytest.mark.parametrize(
    ("names", "used"), [("Count, Counter", "counter"), ("Cache", "cache batch near_cache")]
)
def test_a_program_imports_only_the_patterns_that_it_uses(names: str, used: str) -> None:
    imported = imported_by(f"from kvorum.patterns.sync import {names}")
    parts = {name.split(".")[2] for name in imported if name.startswith("kvorum.patterns.")}
    assert parts == {*used.split(), "shared", "sync"}


@pytest.mark.slow
def test_threads_import_the_patterns_at_the_same_time() -> None:
    """The first requests of a web server can be the first to use `patterns.NAME`."""
    code = """
from concurrent.futures import ThreadPoolExecutor
import kvorum
from kvorum import patterns
from kvorum.patterns import sync
kvorum.open_sync("memory:")
names = [(package, name) for name in patterns.__all__ for package in (sync, patterns)]
with ThreadPoolExecutor(len(names)) as threads:
    assert all(threads.map(lambda one: getattr(*one), names))
"""
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs fork")
def test_a_forked_process_does_not_wait_for_the_import_of_another_pattern() -> None:
    code = """
import os, signal, sys, threading
from kvorum import patterns
is_importing = threading.Event()
def stop(event, arguments):
    if event == "import" and arguments[0].startswith("kvorum.patterns.queue."):
        is_importing.set()
        threading.Event().wait()
patterns.Paginator
sys.addaudithook(stop)
threading.Thread(target=lambda: patterns.Queue, daemon=True).start()
assert is_importing.wait(60)
if os.fork() == 0:
    signal.alarm(20)
    patterns.Counter
    os._exit(0)
assert os.wait()[1] == 0
"""
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("first", ["flags", "indexes", "Index"])
def test_a_package_is_imported_before_its_modules(first: str) -> None:
    """Python locks a module before its package, and another thread would lock them in reverse."""
    code = f"""
import sys
from kvorum._base import lazy_names
begun = []
sys.addaudithook(lambda event, arguments: event == "import" and begun.append(arguments[0]))
import_module = lazy_names.import_module
lazy_names.import_module = lambda name, package: (
    begun.append(package + name) or import_module(name, package)
)
from kvorum.patterns import {first}
own = [name for name in begun if name.startswith("kvorum.patterns.collection")]
assert own[0] == "kvorum.patterns.collection", own[0]
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_translating_errors_does_without_grpc() -> None:
    assert "grpc" not in imported_by("import kvorum._base.protocol.status")


@pytest.mark.slow
def test_the_library_works_without_the_packages_of_the_command_line() -> None:
    """Applications may pin any version of them. With None, their import fails."""
    code = """
sys.modules.update(dict.fromkeys(["typer", "click", "rich", "dotenv"]))
import contextlib, kvorum, kvorum._programs.admin.access, kvorum._programs.admin.cluster
import kvorum.testing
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
