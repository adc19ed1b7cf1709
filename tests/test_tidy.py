"""Checks the rules of architecture/index.md in the code. test_layers.py checks the layers.

The docstring of a test explains why its rule is useful. If code needs an exception, add it to the
table of the test, with a reason.
"""

import ast
import re
from pathlib import Path

import pytest

from kvorumpb import v1
from tests.support.sources import (
    CLIENT,
    NODE,
    ROOT,
    imports,
    is_generated,
    is_under,
    offenders,
    sources,
    tree_of,
)

pytestmark = pytest.mark.slow  # `make check` runs this file.


def everything() -> list[Path]:
    return sources(
        ROOT / "client",
        ROOT / "node",
        ROOT / "tests",
        ROOT / "deploy",
        ROOT / "examples",
        ROOT / "tools",
    )


def test_the_raft_core_imports_nothing_but_itself_and_pure_parts_of_the_library() -> None:
    pure = {"__future__", "collections", "dataclasses", "enum", "typing"}
    # This file encodes the configurations in the log, which other versions must be able to read.
    encoded = {
        "configuration.py": (
            "kvorumpb.v1.command_pb2",
            "kvorum_node.unknown_fields",
            "google.protobuf.message",
        )
    }
    wrong = [
        f"{path.relative_to(ROOT)} imports {module}"
        for path in sources(NODE / "raft")
        for module in imports(path)
        if module.partition(".")[0] not in pure
        and not is_under(module, "kvorum_node.raft")
        and not any(is_under(module, allowed) for allowed in encoded.get(path.name, ()))
    ]
    assert wrong == []


def test_the_state_machine_knows_no_time_chance_network_or_engine() -> None:
    assert (
        offenders(
            sources(NODE / "machine"),
            "asyncio",
            "datetime",
            "grpc",
            "logging",
            "random",
            "rocksdict",
            "secrets",
            "threading",
            "time",
            "uuid",
            "kvorum_node.storage.memory",
            "kvorum_node.storage.rocks",
        )
        == []
    )


def test_random_numbers_come_from_the_system() -> None:
    """The global generator belongs to the program, which may seed it.

    A generator of our own would give all forked workers the same delays.
    """
    assert files_with(r"(?m)^ *(import random$|from random import (?!SystemRandom$))") == set()


def test_rocksdb_is_known_to_one_package() -> None:
    paths = [
        path for path in sources(ROOT / "client", ROOT / "node") if path.parent.name != "rocks"
    ]
    assert offenders(paths, "rocksdict") == []
    assert offenders([NODE / "storage/rocks/engine.py"], "rocksdict") != []


def test_the_differences_between_systems_are_in_one_file() -> None:
    """Only Linux is tested, so a function that macOS or Windows lacks would go unnoticed."""
    paths = [path for path in sources(CLIENT, NODE) if path != CLIENT / "_base/platform/system.py"]
    assert offenders(paths, "fcntl", "grp", "msvcrt", "pwd", "resource", "termios", "tty") == []
    special = re.compile(r"\b(sys\.platform|os\.(name|fdatasync|register_at_fork))\b")
    assert [path.name for path in paths if special.search(path.read_text("utf-8"))] == []


PLATFORM = CLIENT / "_base/platform"
PRIVATE = re.compile(r"_[a-z]\w*", re.IGNORECASE)
PUBLIC_DESPITE_UNDERSCORE = {"_exit", "_asdict", "_make", "_replace", "_typeshed"}


def files_with(pattern: str) -> set[str]:
    """The files outside of _base/platform/ whose text matches, by their paths in client or node."""
    return {
        path.relative_to(root).as_posix()
        for root in (CLIENT, NODE)
        for path in sources(root)
        if PLATFORM not in path.parents and re.search(pattern, path.read_text("utf-8"))
    }


def test_private_parts_of_other_libraries_are_used_in_two_folders() -> None:
    """Any new version of a library can change them. A name is foreign if kvorum defines none."""
    own, used = set(PUBLIC_DESPITE_UNDERSCORE), set[tuple[str, str]]()
    for path in sources(CLIENT, NODE):
        if PLATFORM in path.parents or path.parent.name == "rocks":
            continue
        for module in imports(path):
            parts = set(module.split(".")) - PUBLIC_DESPITE_UNDERSCORE
            is_private = "ctypes" in parts or any(map(PRIVATE.fullmatch, parts))
            if is_private and not module.startswith("kvorum"):
                used.add((path.name, module + " (imported)"))
        for node in ast.walk(tree_of(path)):
            match node:
                case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                    own.add(name)
                case ast.Attribute(_, name, ast.Store()) | ast.Name(name, ast.Store()):
                    own.add(name)
                case (
                    ast.Attribute(_, name)
                    | ast.Call(_, [_, ast.Constant(str(name)), *_])  # getattr and setattr
                    | ast.Subscript(_, ast.Constant(str(name)))
                ) if PRIVATE.fullmatch(name):
                    used.add((path.name, name))
    assert {(file, name) for file, name in used if name not in own} == {
        # The backends of these frameworks use the names too, and no public name replaces them.
        ("backend.py", "_ensure_not_eager"),
        ("backend.py", "_get_result_meta"),
        ("backend.py", "_maybe_set_cache"),
        ("cachelib.py", "_normalize_timeout"),
        ("django_sessions.py", "_get_session"),  # also `_session_key` and `_cache`, which it sets
        ("records.py", "_return_value"),
        # This module of Python is documented. Unlike a `Thread`, it lets its caller go on at once.
        ("backend.py", "_thread (imported)"),
    }


def test_objects_notice_a_fork_with_a_process_stamp() -> None:
    """Only code that needs the number itself asks for the process ID."""
    assert files_with(r"\bgetpid\b") == {
        "_base/threads/exit_hooks.py",  # Process 1 ignores signals.
        "integrations/django/tasks/worker.py",  # the name of a worker
        "_programs/local_cluster/partition.py",  # the cgroup of the process
        "patterns/shared/leases.py",  # the name of a holder
        "sharing/helper.py",  # `kvorum status` names the helper
        "storage/directory_lock.py",  # the lock file names its owner
        "storage/lock_owner.py",  # as above
    }


def test_only_the_platform_looks_for_gevent() -> None:
    """Other packages ask what they need to know, for example whether the caller may block."""
    assert files_with(r"""active_gevent|import gevent|from gevent|"gevent|\boriginal\(""") == {
        "patterns/queue/worker/child.py",  # It refuses child processes, and names the reason.
    }


def test_grpc_stays_at_the_edges() -> None:
    edges = [
        NODE / "services",
        NODE / "peers/transport.py",
        NODE / "peers/security.py",
        NODE / "process",
        CLIENT / "_transport",
        CLIENT / "_base/security",
        CLIENT / "_programs/etcd/server",
        CLIENT / "_programs/admin/cluster.py",
        CLIENT / "_base/platform",
        CLIENT / "_base/network",
        CLIENT / "_base/protocol/status.py",
    ]
    inner = [
        path
        for path in sources(ROOT / "client", ROOT / "node")
        if not any(path == edge or edge in path.parents for edge in edges)
    ]
    assert offenders(inner, "grpc") == []


def test_durability_is_decided_in_one_place() -> None:
    """Only the driver writes and syncs the log of a running node. The other files create or change
    a data directory before the driver runs."""
    calls = {
        str(path.relative_to(ROOT))
        for path in sources(ROOT / "client", NODE)
        if re.search(r"storage\.log\.(write|sync)\b", path.read_text(encoding="utf-8"))
    }
    assert calls == {
        "node/kvorum_node/group/driver.py",
        "node/kvorum_node/bootstrap/new_cluster.py",
        "node/kvorum_node/replica.py",
        "node/kvorum_node/bootstrap/addresses.py",
        "node/kvorum_node/bootstrap/recover.py",
    }


def test_the_parts_of_a_node_get_their_callbacks_in_their_constructors() -> None:
    """An object that gets a callback later is incomplete until then, and loses events silently."""
    late = []
    for path in sources(NODE):
        nodes = list(ast.walk(tree_of(path)))
        methods = {
            f"self.{node.name}"
            for node in nodes
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not node.decorator_list
        }
        for node in nodes:
            match node:
                case ast.Assign(targets=[ast.Attribute(value=owner)], value=value):
                    text = ast.unparse(value)
                    is_callback = text in methods or text.startswith(("lambda", "partial("))
                    if is_callback and ast.unparse(owner) != "self":
                        late.append(f"{path.relative_to(ROOT)}:{node.lineno}")
    assert late == []


def test_modules_have_a_docstring() -> None:
    """A pattern is enough, because the formatter chooses the quotes. Parsing takes seconds."""
    beginning = re.compile(r'(\s|#.*\n)*(r?"""\s*[^\s"]|\Z)')
    assert [path for path in everything() if not beginning.match(path.read_text("utf-8"))] == []


def test_a_package_has_no_implementation_in_its_init_file() -> None:
    """Readers look for code in files with a name. Importing any module also runs this file."""
    code = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in sources(CLIENT, NODE)
        if path.name == "__init__.py"
        for node in ast.walk(tree_of(path))
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
        and getattr(node, "name", "") not in ("__getattr__", "__dir__")
    ]
    assert code == []


def test_generated_files_are_marked_and_have_their_own_folders() -> None:
    """Nobody should edit or review a file that a program overwrites."""
    folders = ("client", "deploy", "docs", "examples", "node", "proto", "tests", "tools")
    folders += ("architecture",)
    files = {
        path
        for pattern in ("*", *(f"{folder}/**/*" for folder in folders))
        for path in ROOT.glob(pattern)
        if path.is_file() and path.stat().st_size
        if not {"__pycache__", "node_modules"} & set(path.parts)
    }
    attributes = (ROOT / ".gitattributes").read_text(encoding="utf-8")
    marked = {
        path
        for pattern in re.findall(r"^(\S+) linguist-generated", attributes, re.MULTILINE)
        for path in ROOT.glob(pattern.replace("**", "**/*"))
        if not path.is_symlink()
    }
    generated = set(filter(is_generated, files))
    assert generated == marked & files
    code = {path for path in files if path.suffix in (".py", ".pyi")}
    with_generated_code = {path.parent for path in code & generated}
    assert {path for path in code - generated if path.parent in with_generated_code} == set()


def test_nothing_is_left_for_later() -> None:
    marks = re.compile(
        r"\b(" + "|".join(["TO" + "DO", "FIX" + "ME", "XX" + "X", "HA" + "CK"]) + r")\b"
    )
    found = [
        f"{path.relative_to(ROOT)}:{number}"
        for path in everything()
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if marks.search(line)
    ]
    assert found == []


def test_only_the_transitions_of_a_call_assign_its_state() -> None:
    """The state decides whether an error says that a write may have been applied."""
    paths = sources(CLIENT / "_transport")
    writers = {
        function.name
        for path in paths
        for function in ast.walk(tree_of(path))
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        for node in ast.walk(function)
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if node.attr == "state"
    }
    of_a_watch = {"_step"}
    assert writers == {"__init__", "follow", "mark_sent", "note", "succeed", *of_a_watch}


def test_every_exemption_gives_its_reason() -> None:
    """The formats are `# noqa: X - why` and `# type: ignore[x]  # why`."""
    exemption = re.compile(r"#\s*(noqa|type:\s*ignore)")
    explained = re.compile(r"# noqa: [A-Z0-9, ]+ - \w|# type: ignore\[[a-z, -]+\]  # \w")
    found = [
        f"{path.relative_to(ROOT)}:{number}: {line.strip()}"
        for path in everything()
        if path != Path(__file__)
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if exemption.search(line) and not explained.search(line)
    ]
    assert found == []


def test_there_is_no_package_where_the_import_roots_are() -> None:
    """With an __init__.py, `client` would be a package, and type checkers would fail."""
    assert [
        root for root in ("client", "node", "proto") if (ROOT / root / "__init__.py").exists()
    ] == []


def test_the_package_of_the_protocol_has_its_proto_files() -> None:
    """Programs generate clients in other languages from them, also in an editable installation."""
    installed = {path.name: path.read_bytes() for path in Path(v1.__path__[0]).glob("*.proto")}
    assert installed == {path.name: path.read_bytes() for path in ROOT.glob("proto/k*/v1/*.proto")}


_NEEDS_A_LOOP = re.compile(r"\basyncio\.|\.watch\(|\b(clean_up|keep_open|current_caller)\(")

_ALWAYS_IN_THE_LOOP = (
    "stream/cursor.py:",  # The methods of a reader do not begin in the calling thread.
    # Their callers have entered the event loop.
    "batch.py:_read_source",
    "batch.py:_send_when_there_is_room",
    "batch.py:_write_and_report",
    "cache/computations.py:_refresh",
    "cache/computations.py:_run_in",
    "cache/computations.py:in_background",
    "cache/writer.py:await_release",
    "cache/writer.py:renew",
    "election.py:_pause",
    "stream/writer.py:_send",
    # Objects that belong to an event loop.
    "flags/local_copy.py",
    "near_cache/updater.py",
    "queue/attempt.py",
    "queue/intake.py",
    "queue/results.py",
    "queue/search.py",
    "queue/taken_job.py",
    "queue/worker/",
    "shared/",
)


def test_patterns_enter_the_event_loop_before_they_use_it() -> None:
    """A blocking caller runs a coroutine in its own thread, where asyncio would raise an error.

    Iterators and `with` blocks always run in the event loop.
    """
    folder, wrong = CLIENT / "patterns", []
    for path in sources(folder):
        for node in ast.walk(tree_of(path)):
            if not isinstance(node, ast.AsyncFunctionDef) or node.name.startswith("__a"):
                continue
            name = f"{path.relative_to(folder).as_posix()}:{node.name}"
            is_iterator = any(isinstance(one, ast.Yield) for one in ast.walk(node))
            code = "\n".join(map(ast.unparse, node.body[bool(ast.get_docstring(node)) :]))
            is_early = _NEEDS_A_LOOP.search(code.partition("await enter_event_loop()")[0])
            if is_early and not is_iterator and not name.startswith(_ALWAYS_IN_THE_LOOP):
                wrong.append(name)
    assert wrong == []
